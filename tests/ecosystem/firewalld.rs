//! Nodes that run firewalld (tested with 1.3.3), with the pod and Service networks trusted and the Service's port open.

use std::{fs, net::IpAddr, time::Duration};

use announcer_core::{names, state::Family};
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, POOL_V6},
    kube::{
        Binaries, Kind, KubeProxy, Rules,
        objects::{self, NAMESPACE, State},
    },
    lab::{Lab, Node, Process, Shape, client_address, lan_v6, traffic},
    runner::Scope,
    wait::{wait_for, wait_until},
};

const SERVICE: &str = "web";
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The address of a node's message bus. An abstract socket belongs to the network namespace, so firewalld cannot reach
/// the host's bus.
const BUS: &str = "unix:abstract=firewalld";
const BUS_POLICY: &str =
    r#"<policy context="default"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy>"#;
/// The zone of the pod and Service networks. It also has the API server's IP, because the agents may open their watches
/// before conntrack is enabled. firewalld would then reject the next event as a new inbound connection.
const TRUSTED_ZONE: &str = r#"<zone target="ACCEPT"><source address="10.25.150.2"/>
<source address="10.244.0.0/16"/><source address="fd00:244::/32"/><source address="10.96.0.0/12"/><forward/></zone>"#;
/// The default zone, which opens the Service's port and the agents' port.
const PUBLIC_ZONE: &str =
    r#"<zone><port port="80" protocol="tcp"/><port port="7962" protocol="udp"/><forward/></zone>"#;

/// Starts a message bus and firewalld on `node`, and waits until the rules are installed.
fn start_firewalld(lab: &Lab, node: &Node) -> anyhow::Result<[Process; 2]> {
    let find =
        |name| Binaries::other(name).with_context(|| format!("{name} is missing; run `cargo xtask test ecosystem`"));
    let (bus_program, program) = (find("dbus-daemon")?, find("firewalld")?);
    let root = program.with_file_name("../firewalld");
    let config = lab.run.directory().join(format!("firewalld-{}", node.name));
    fs::create_dir_all(config.join("zones"))?;
    fs::copy(root.join("etc/firewalld/firewalld.conf"), config.join("firewalld.conf"))?;
    fs::write(config.join("zones/trusted.xml"), TRUSTED_ZONE)?;
    fs::write(config.join("zones/public.xml"), PUBLIC_ZONE)?;
    fs::write(config.join("bus.conf"), format!("<busconfig><listen>{BUS}</listen>{BUS_POLICY}</busconfig>"))?;

    let mut command = node.namespace.command(bus_program);
    command.args(["--nofork", "--print-address", "--config-file"]).arg(config.join("bus.conf"));
    let bus = Process::start(lab.run, &format!("dbus-{}", node.name), command)?;
    wait_for("the message bus listens", WAIT_TIMEOUT, || Ok(bus.log().contains(BUS))).with_context(|| bus.log())?;

    // firewalld creates a directory in /run. A private /run hides the configuration, except as the working directory.
    let mut command = node.namespace.command("unshare");
    command.args(["--mount", "sh", "-c", r#"mount -t tmpfs tmpfs /run && exec "$@""#, "sh"]).arg(&program);
    command.args(["--nofork", "--nopid", "--log-target", "console", "--system-config", "."]).current_dir(&config);
    command.arg("--default-config").arg(root.join("usr/lib/firewalld"));
    command.env("DBUS_SYSTEM_BUS_ADDRESS", BUS).env("PYTHONPATH", root.join("usr/lib/python3/dist-packages"));
    command.env("GI_TYPELIB_PATH", root.join(format!("usr/lib/{}-linux-gnu/girepository-1.0", std::env::consts::ARCH)));
    let daemon = Process::start(lab.run, &format!("firewalld-{}", node.name), command)?;
    wait_for("firewalld has installed its zones", WAIT_TIMEOUT, || {
        let rules = node.namespace.text("nft list table inet firewalld")?;
        Ok(rules.contains("10.244.0.0/16") && rules.contains("7962"))
    })
    .with_context(|| daemon.log())?;
    Ok([daemon, bus])
}

/// Waits until the client reaches the pod at each VIP, and the pod sees either its source IP or a masqueraded one.
fn wait_reached(cluster: &Cluster, vips: &[IpAddr], is_source_preserved: bool) -> anyhow::Result<()> {
    let client = [IpAddr::from(client_address(1)), lan_v6(client_address(1)).into()];
    vips.iter().try_for_each(|vip| {
        wait_for(&format!("{vip} answers (source IP preserved: {is_source_preserved})"), WAIT_TIMEOUT, || {
            let seen = traffic::fetch(cluster.lab.client(), (*vip, 80).into(), FETCH_TIMEOUT)?.client.ip();
            Ok(client.contains(&seen.to_canonical()) == is_source_preserved)
        })
    })
}

pub(super) fn both_modes(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    cluster.add_pods(&[2])?;
    let Cluster { lab, control, .. } = &cluster;
    let start_proxy = |node| KubeProxy::start(lab, control, node, Rules::Nftables);
    let _proxies = lab.nodes.iter().map(start_proxy).collect::<anyhow::Result<Vec<_>>>()?;
    cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
    cluster.api().apply(&objects::dual_stack_service(SERVICE, Family::V4))?;
    for family in [Family::V4, Family::V6] {
        cluster.api().apply(&objects::slice_of(SERVICE, &[(&cluster.pods[0], State::Ready)], family))?;
    }
    let vips = wait_until("the Service has two IPs", WAIT_TIMEOUT, || {
        Ok(Some(cluster.addresses(SERVICE)?).filter(|vips| vips.len() == 2))
    })?;
    wait_reached(&cluster, &vips, true).context("without firewalld")?;

    let _firewalls = lab.nodes.iter().map(|node| start_firewalld(lab, node)).collect::<anyhow::Result<Vec<_>>>()?;
    for vip in &vips {
        let answer = traffic::fetch(lab.client(), (*vip, 80).into(), FETCH_TIMEOUT);
        ensure!(answer.is_err(), "{vip} answers in dsr mode, although the docs say that firewalld prevents it");
        wait_for(&format!("explain names firewalld and the annotation for {vip}"), WAIT_TIMEOUT, || {
            let output = cluster.agents["n1"].exec(&["explain", "--output", "json", &vip.to_string()])?;
            let report: Value = serde_json::from_slice(&output.stdout)?;
            let text = report["summary"].as_str().filter(|_| report["passed"] == false);
            let has_remedy = |text: &str| text.contains("firewalld") && text.contains(names::FORWARDING_ANNOTATION);
            ensure!(text.is_some_and(has_remedy), "{report}");
            Ok(true)
        })?;
    }

    let patch = |change| cluster.api().merge(Kind::Service, (Some(NAMESPACE), SERVICE), change, false);
    patch(json!({"metadata": {"annotations": {names::FORWARDING_ANNOTATION: "passthrough"}}}))?;
    wait_reached(&cluster, &vips, false)?;
    patch(json!({"spec": {"externalTrafficPolicy": "Local"}}))?;
    wait_reached(&cluster, &vips, true)
}
