//! Tests which packets reach the tc programs that run after announcer's at egress.
//!
//! The later program on the leader drops every packet. A packet therefore arrives only if it has skipped that program.

use std::{net::SocketAddr, time::Duration};

use announcer::datapath::attach::ModeSetting;
use anyhow::{Context, ensure};

use crate::support::{
    datapath::{Machine, VIP, pods, start_by, vip},
    lab::{
        Lab, Namespace, POD_PORT, Shape, client_address,
        foreign::{Foreign, Place, drop_program, scratch_program},
        kernel,
        traffic::{fetch, udp_request},
        wire::{self, arp_answers},
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the response to a request that must be dropped.
const DROP_TIMEOUT: Duration = Duration::from_millis(300);

pub(crate) fn cases() -> Vec<Case> {
    let mut all = Vec::new();
    for (name, mode) in [("tcx", ModeSetting::Tcx), ("clsact", ModeSetting::Clsact)] {
        all.extend([
            Case::new(Suite::Lab, format!("forwarded_packets_skip_later_{name}_programs"), move |scope| {
                transmitted_packets_skip(scope, mode, false)
            }),
            Case::new(Suite::Lab, format!("tunnelled_and_relayed_packets_skip_later_{name}_programs"), move |scope| {
                transmitted_packets_skip(scope, mode, true)
            }),
            Case::new(Suite::Lab, format!("replies_and_routed_packets_reach_later_{name}_programs"), move |scope| {
                other_packets_do_not_skip(scope, mode)
            }),
        ]);
    }
    all.into_iter().map(|case| case.limit(60)).collect()
}

/// Creates two nodes and a client. The leader gets permanent neighbour entries, because its ARP requests will be dropped.
fn lab(scope: &Scope, mode: ModeSetting) -> anyhow::Result<Lab> {
    if mode == ModeSetting::Tcx {
        kernel::require_tcx()?;
    }
    let lab = Lab::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    lab.node(1).namespace.ip(&[
        format!("neigh replace {} lladdr {} dev eth0", lab.node(2).address, lab.node(2).mac),
        format!("neigh replace {} lladdr {} dev eth0", client_address(1), wire::own_mac(lab.client())?),
    ])?;
    Ok(lab)
}

fn drop_after_announcer(lab: &Lab, mode: ModeSetting) -> anyhow::Result<Foreign> {
    let leader = &lab.node(1).namespace;
    if mode == ModeSetting::Clsact {
        return Foreign::attach_later_filter(leader, "eth0", Place::TcxEgress, &drop_program());
    }
    Foreign::attach_program(leader, "eth0", Place::TcxEgress, "firewall", &drop_program())
}

/// The only pod is on the other node. With tunnels, the leader also relays the pod's replies.
fn transmitted_packets_skip(scope: &mut Scope, mode: ModeSetting, uses_tunnels: bool) -> anyhow::Result<()> {
    let lab = lab(scope, mode)?;
    let pods = pods(&lab)?;
    let _machines = start_by(mode, uses_tunnels, &lab, 1, &[&pods[1]])?;
    let _firewall = drop_after_announcer(&lab, mode)?;

    let std::net::IpAddr::V4(address) = VIP else { unreachable!("the VIP is an IPv4 address") };
    wait_for("the leader answers ARP", TIMEOUT, || Ok(!arp_answers(lab.client(), address, DROP_TIMEOUT)?.is_empty()))?;
    fetch(lab.client(), vip(), TIMEOUT)?;
    udp_request(lab.client(), vip(), b"request", TIMEOUT)?;
    let closed = lab.client().run(|| std::net::TcpStream::connect_timeout(&(VIP, 81).into(), TIMEOUT));
    ensure!(
        closed.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused),
        "the leader's reset did not arrive: {closed:?}"
    );
    Ok(())
}

/// A request that needs the leader's egress for a packet that the ingress program has not transmitted.
struct Request<'a> {
    packet: &'static str,
    from: &'a Namespace,
    to: SocketAddr,
}

fn other_packets_do_not_skip(scope: &mut Scope, mode: ModeSetting) -> anyhow::Result<()> {
    let lab = lab(scope, mode)?;
    let pods = pods(&lab)?;
    let machines = start_by(mode, false, &lab, 1, &[&pods[0]])?;
    let (leader, client) = (lab.node(1), lab.client());
    let remote_pod = SocketAddr::from((pods[1].address, POD_PORT));
    // The kernel sends the client's packets for the remote pod back out through the interface on which they arrive.
    leader.namespace.sysctl("ipv4/conf/all/send_redirects", "0")?;
    leader.namespace.sysctl("ipv4/conf/eth0/send_redirects", "0")?;
    client.ip(&[format!("route replace {} via {}", pods[1].address, leader.address)])?;
    let requests = [
        Request { packet: "a pod's reply", from: client, to: vip() },
        Request { packet: "a LAN host's routed packet", from: client, to: remote_pod },
        Request { packet: "a pod's packet", from: &pods[0].namespace, to: remote_pod },
        Request { packet: "the node's packet", from: &leader.namespace, to: remote_pod },
    ];
    let check = |situation: &str| {
        for Request { packet, from, to } in &requests {
            fetch(from, *to, TIMEOUT).with_context(|| format!("{packet} is lost without the later program"))?;
            let _firewall = drop_after_announcer(&lab, mode)?;
            ensure!(fetch(from, *to, DROP_TIMEOUT).is_err(), "{packet} skipped the later program {situation}");
        }
        anyhow::Ok(())
    };
    check("by default")?;

    // Another program may leave any value in the scratch space, but cannot know this node's token.
    let token = |machine: &Machine<'_>| machine.forwarder.map_sync.store().transmit_token();
    let write =
        |value| Foreign::attach_program_first(&leader.namespace, "eth0", Place::TcxEgress, &scratch_program(value));
    let forger = write(token(&machines[1]))?;
    check("with another node's token")?;
    drop(forger);
    // This control shows that the forger writes where the datapath reads.
    let (_forger, _firewall) = (write(token(&machines[0]))?, drop_after_announcer(&lab, mode)?);
    fetch(client, remote_pod, TIMEOUT).context("a packet with the node's token did not skip the later program")?;
    Ok(())
}
