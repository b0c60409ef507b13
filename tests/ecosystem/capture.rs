//! Checks that Wireshark's tshark can read the output of `announcer capture`.

use std::{collections::BTreeSet, path::Path, process::Command, thread, time::Duration};

use anyhow::{Context, anyhow, bail, ensure};

use crate::support::{
    cluster::Cluster,
    kube::Binaries,
    lab::{Shape, traffic::udp_request, wire},
    runner::{Case, Scope, Suite},
    shared_cluster::{FETCH_TIMEOUT, Served},
};

pub(super) fn cases() -> Vec<Case> {
    let name = "tshark_reads_capture_and_filters_by_verdict";
    vec![Case::new(Suite::Ecosystem, name, captured).limit(120)]
}

/// A payload larger than one capture record.
const PAYLOAD: [u8; 1_000] = [0x5A; 1_000];

fn captured(scope: &mut Scope) -> anyhow::Result<()> {
    let Some(tshark) = Binaries::other("tshark") else {
        bail!("tshark is not installed; run `cargo xtask test ecosystem` to fetch it");
    };
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 2, clients: 1 })?;
    cluster.force_xdp()?;
    cluster.start()?;
    let served = &Served::on(cluster)?;
    served.cluster.wait_served(served.vip)?;
    let (vip, client) = (served.vip.to_string(), served.cluster.lab.client());
    let file = |node: &str| scope.run.directory().join(format!("{node}.pcapng"));
    thread::scope(|threads| -> anyhow::Result<()> {
        let capture = |node: &String| {
            let to = file(node).display().to_string();
            served.cluster.agents[node].cli(&["capture", &vip, "--write", &to, "--duration", "3s"])
        };
        let captures: Vec<_> = served.cluster.agents.keys().map(|node| threads.spawn(move || capture(node))).collect();
        while captures.iter().any(|capture| !capture.is_finished()) {
            served.fetch()?;
            udp_request(client, served.dns(), &PAYLOAD, FETCH_TIMEOUT)?;
            wire::arp_answers(client, served.vip, Duration::from_millis(50))?;
        }
        for capture in captures {
            let output = capture.join().map_err(|_| anyhow!("a capture panicked"))??;
            ensure!(output.status.success(), "announcer capture: {output:?}");
        }
        Ok(())
    })?;

    let leader = served.cluster.leader(served.vip)?;
    let other = served.cluster.agents.keys().find(|node| **node != leader).context("the cluster has only one node")?;
    let read = |node: &str, filter: &str, field: &str| fields(&tshark, &file(node), filter, field);
    // XDP_TX, XDP_DROP, XDP_PASS and TC_ACT_OK.
    for (node, filter, comment) in [
        (&leader, "frame.verdict.ebpf_xdp == 3 && tcp", format!("forwarded, Service default/web, sent to {other}")),
        (other, "frame.verdict.ebpf_xdp == 1 && arp", "arp_suppressed".to_owned()),
        (
            other,
            "frame.verdict.ebpf_xdp == 2 && tcp.flags.syn == 1",
            "delivered_new, Service default/web, pod default/p".to_owned(),
        ),
        (other, "frame.verdict.ebpf_tc == 0 && tcp", "reply_translated, Service default/web, pod default/p".to_owned()),
    ] {
        let comments = read(node, filter, "frame.comment")?;
        ensure!(
            !comments.is_empty() && comments.iter().all(|found| found.starts_with(&comment)),
            "{filter} on {node} returned {comments:?}, expected {comment:?}"
        );
    }
    let question = PAYLOAD.map(|byte| format!("{byte:02x}")).concat();
    let filter = format!("udp.dstport == 53 && ip.dst == {vip}");
    let payloads = read(&leader, &filter, "udp.payload")?;
    ensure!(payloads == BTreeSet::from([question]), "unexpected request payloads: {payloads:?}");
    let cut = read(&leader, "frame.len != frame.cap_len || _ws.malformed", "frame.number")?;
    ensure!(cut.is_empty(), "frames {cut:?} are truncated or malformed");
    Ok(())
}

/// Returns the values of `field` in the packets that match the tshark display filter.
fn fields(tshark: &Path, file: &Path, filter: &str, field: &str) -> anyhow::Result<BTreeSet<String>> {
    // The lab's server on port 53 does not use the DNS protocol.
    let arguments = ["-n", "--disable-protocol", "dns", "-Y", filter, "-T", "fields", "-e", field, "-r"];
    let output = Command::new(tshark).args(arguments).arg(file).output().context("running tshark")?;
    ensure!(output.status.success(), "tshark {filter}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect())
}
