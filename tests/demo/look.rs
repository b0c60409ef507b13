//! Commands for exploring the lab after `demo --keep`.

use super::Facts;
use crate::support::cluster::Cluster;

/// Keeps the lab running and prints commands for exploring it.
pub(super) fn keep(cluster: &mut Cluster, facts: &Facts) -> anyhow::Result<()> {
    cluster.keep()?;
    let client = cluster.lab.client().name();
    let kubectl = cluster.control.kubectl_line();
    let agent = &cluster.agents[&facts.failover.next_leader];
    println!("\nThe lab is still running. Try these commands:\n");
    let sudo = if std::env::var_os("SUDO_UID").is_some() { "sudo " } else { "" };
    for (what, line) in [
        ("Send a request from the client", format!("nsenter --net=/run/netns/{client} curl -s http://{}/", facts.vip)),
        ("See which node answers ARP", format!("nsenter --net=/run/netns/{client} arping -c 3 {}", facts.vip)),
        ("Show the VIP's leader", format!("{kubectl} get leases -n announcer-system")),
        ("Show the Service", format!("{kubectl} get service web -o yaml")),
        ("Show the IP pool", format!("{kubectl} get loadbalancerippools")),
        ("Show the status of the leader's agent", agent.line("status")?),
        ("List its VIPs", agent.line("vips")?),
        ("List its Services", agent.line("services")?),
        ("Read its metrics", format!("{} curl -s http://127.0.0.1:7962/metrics", agent.enter())),
        ("Read its log", format!("tail {}", agent.log_path().display())),
    ] {
        println!("  # {what}\n  {sudo}{line}\n");
    }
    println!("To remove the lab, run: cargo xtask demo --clean");
    Ok(())
}
