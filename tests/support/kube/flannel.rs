use std::{io::Write, process::Stdio};

use announcer_core::state::Family;
use anyhow::{Context, ensure};

use super::Rules;
use crate::support::lab::{Node, pod_address, pod_v6};

/// The cluster's pod CIDRs, as configured in kube-proxy.
pub(crate) const POD_CIDRS: [&str; 2] = ["10.244.0.0/16", "fd00:244::/32"];

/// Installs the IPv4 and IPv6 masquerade rules that flannel creates on a node when it runs with `--ip-masq`.
///
/// Source: flannel 0.28.9, `iptables/iptables.go` and `nftables/nftables.go` in `pkg/trafficmngr`.
pub fn masquerade(node: &Node, rules: Rules) -> anyhow::Result<()> {
    let base = pod_address(node.number, 0);
    for (family, cluster, pods) in
        [(Family::V4, POD_CIDRS[0], format!("{base}/24")), (Family::V6, POD_CIDRS[1], format!("{}/64", pod_v6(base)))]
    {
        let v6 = family == Family::V6;
        let multicast = if v6 { "ff00::/8" } else { "224.0.0.0/4" };
        let (program, text) = match rules {
            Rules::Iptables => {
                let program = if v6 { "ip6tables-restore" } else { "iptables-restore" };
                ([program, "--noflush"], iptables(cluster, &pods, multicast))
            }
            Rules::Nftables => (["nft", "-f-"], nftables(if v6 { "ip6" } else { "ip" }, cluster, &pods, multicast)),
        };
        let mut command = node.namespace.command(program[0]);
        let mut child =
            command.arg(program[1]).stdin(Stdio::piped()).spawn().with_context(|| format!("running {}", program[0]))?;
        child.stdin.take().context("no standard input")?.write_all(text.as_bytes())?;
        let status = child.wait()?;
        ensure!(status.success(), "{} on {}: {status}\n{text}", program[0], node.name);
    }
    Ok(())
}

fn iptables(cluster: &str, pods: &str, multicast: &str) -> String {
    format!(
        "*nat\n\
         :FLANNEL-POSTRTG - [0:0]\n\
         -A POSTROUTING -j FLANNEL-POSTRTG\n\
         -A FLANNEL-POSTRTG -m mark --mark 0x4000/0x4000 -j RETURN\n\
         -A FLANNEL-POSTRTG -s {pods} -d {cluster} -j RETURN\n\
         -A FLANNEL-POSTRTG -s {cluster} -d {pods} -j RETURN\n\
         -A FLANNEL-POSTRTG ! -s {cluster} -d {pods} -j RETURN\n\
         -A FLANNEL-POSTRTG -s {cluster} ! -d {multicast} -j MASQUERADE --random-fully\n\
         -A FLANNEL-POSTRTG ! -s {cluster} -d {cluster} -j MASQUERADE --random-fully\n\
         COMMIT\n"
    )
}

fn nftables(family: &str, cluster: &str, pods: &str, multicast: &str) -> String {
    format!(
        "table {family} flannel {{\n\
           chain postrtg {{\n\
             type nat hook postrouting priority srcnat;\n\
             meta mark 0x4000 return\n\
             {family} saddr {pods} {family} daddr {cluster} return\n\
             {family} saddr {cluster} {family} daddr {pods} return\n\
             {family} saddr != {pods} {family} daddr {cluster} return\n\
             {family} saddr {cluster} {family} daddr != {multicast} masquerade fully-random\n\
             {family} saddr != {cluster} {family} daddr {cluster} masquerade fully-random\n\
           }}\n\
         }}\n"
    )
}
