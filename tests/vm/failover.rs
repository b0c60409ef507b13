//! Tests failover on several NIC drivers, bonds, VLANs, bridges and jumbo frames, with veth and netkit pods.
//!
//! Each case has two nodes with the same [`Topology`]. The backend node runs one pod for each kind of pod interface,
//! and each pod has its own dual-stack Service. The other node is the leader for all VIPs until it loses power.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use announcer_core::state::Family;
use anyhow::{Context, ensure};
use serde_json::json;

use super::{
    drivers,
    netkit::Mode,
    nodes::{Hardware, LED_BY, Nodes, WAIT_TIMEOUT},
    protocol::Order,
    topologies::{TOPOLOGIES, Topology, Upper, Wiring},
};
use crate::support::{
    cluster::pool_address,
    kube::objects,
    lab::{
        Namespace, client_address, lan_v6, pod_address, pod_v6,
        traffic::{self, Held},
    },
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const LEADER: &str = "n1";
const BACKEND: &str = "n2";
const BACKEND_NUMBER: u8 = 2;
/// The backend node's pods: the number, the Service's name, and the netkit mode or `None` for a veth pair.
const PODS: [(u8, &str, Option<Mode>); 3] =
    [(1, "veth", None), (2, "netkit-l2", Some(Mode::L2)), (3, "netkit-l3", Some(Mode::L3))];
/// The failure detection time. With the default, the probes alone would keep an emulated CPU busy.
const DETECTION_TIME: Duration = Duration::from_secs(2);
/// Maximum time until all VIPs respond again after the leader has lost power.
const MAX_FAILOVER_TIME: Duration = DETECTION_TIME.saturating_mul(2);
/// Timeout for a datagram while the failover time is measured, and thereby the resolution of that measurement.
const DATAGRAM_TIMEOUT: Duration = Duration::from_millis(300);
/// Number of long-lived connections per VIP. Emulated nodes forward only about 300 small packets per second.
const CONNECTIONS: usize = 10;
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for one attempt at a request. A request that times out is repeated.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Size of a bulk transfer in bytes, enough for segmentation offload to be used.
const TRANSFER_BYTES: u64 = 300_000;
/// Bytes to leave free in a datagram for the IP and UDP headers, and for the prefix that the pod adds to its reply.
const DATAGRAM_OVERHEAD: usize = 120;

pub(super) fn cases() -> Vec<Case> {
    let case = |topology: Topology| {
        let faults = if topology.bond.is_some() { "member loss and failover" } else { "failover" };
        let name = format!("{}: connections to veth and netkit pods survive {faults}", topology.name);
        Case::new(Suite::Vm, name, move |scope| survive(scope, topology)).alone().limit(900).long()
    };
    TOPOLOGIES.map(case).into()
}

fn survive(scope: &mut Scope, topology: Topology) -> anyhow::Result<()> {
    let mut nodes =
        Nodes::boot(scope, &topology.kernels, Hardware { nics: topology.nics(), queues: 1, model: topology.model })?;
    let wiring = Wiring::connect(&mut nodes, topology)?;
    start_pods(&mut nodes, topology)?;
    publish(&nodes, topology)?;
    for note in start_agents(&mut nodes, topology)? {
        scope.note(note);
    }
    let client = Client { namespace: nodes.cluster.lab.client().clone(), vips: vips(&nodes)?, topology };
    inject_faults(scope, &mut nodes, &wiring, &client)
        .map_err(|error| anyhow::anyhow!("{error:#}\n{}", nodes.packets()))
}

fn inject_faults(scope: &mut Scope, nodes: &mut Nodes, wiring: &Wiring, client: &Client) -> anyhow::Result<()> {
    client.wait_leader(nodes, LEADER)?;
    client.check_transfers().context("before any fault")?;
    if client.topology.checks_steady_state {
        drivers::check_steady_state(nodes)?;
    }
    let held = client.hold()?;

    // Each member is unplugged in turn, so that the test does not depend on which one carries the traffic.
    for nic in wiring.members() {
        wiring.set_member(nodes, nic, false)?;
        client.wait_leader(nodes, LEADER)?;
        client.wait_served(&held).with_context(|| format!("without bond member eth{nic}"))?;
        wiring.set_member(nodes, nic, true)?;
    }

    client.wait_leader(nodes, LEADER)?;
    nodes.cut(LEADER);
    let outages = client.outages().context("after the leader's power loss")?;
    scope.note(format!("the VIPs responded after {outages:.1?}"));
    ensure!(outages.iter().all(|outage| *outage <= MAX_FAILOVER_TIME), "the failover took {outages:.1?}");
    client.wait_served(&[]).context("after the leader's power loss")?;
    client.wait_leader(nodes, BACKEND)?;
    // The new leader must also receive Neighbor Solicitations through the multicast filters of its interfaces.
    client.namespace.ip(&["neigh flush dev eth0".to_owned()])?;
    client.check_transfers().context("after the failover")?;

    for (held, vip) in held.into_iter().zip(&client.vips) {
        let broken = held.finish()?.broken;
        ensure!(broken.is_empty(), "{} connections to {vip:?} broke: {broken:#?}", broken.len());
    }
    Ok(())
}

/// Starts the backend node's netkit pods, and sets the MTU of all its pods.
fn start_pods(nodes: &mut Nodes, topology: Topology) -> anyhow::Result<()> {
    for (number, _, mode) in PODS {
        if let Some(mode) = mode {
            let uplink = topology.uplink().to_owned();
            nodes.execute(BACKEND, &Order::NetkitPod { node: BACKEND_NUMBER, number, mode, uplink })?;
        }
        let lines = vec![
            format!("link set p{number} mtu {}", topology.mtu),
            format!("netns exec an1x1-p{BACKEND_NUMBER}-{number} ip link set eth0 mtu {}", topology.mtu),
        ];
        nodes.execute(BACKEND, &Order::Ip(lines))?;
    }
    Ok(())
}

/// Starts the agents and waits until they use their final attach mode. Returns each node's kernel and attach mode.
fn start_agents(nodes: &mut Nodes, topology: Topology) -> anyhow::Result<Vec<String>> {
    let detection_time = format!("{}ms", DETECTION_TIME.as_millis());
    let flags = [&["--failure-detection-time", detection_time.as_str()], topology.mode, topology.flags()].concat();
    for node in [LEADER, BACKEND] {
        if topology.hardens_jit {
            nodes.write(node, Path::new("/proc/sys/net/core/bpf_jit_harden"), "2")?;
        }
        nodes.start_agent(node, &flags)?;
    }
    let mut notes = Vec::new();
    for node in [LEADER, BACKEND] {
        let (uses_xdp, reason) = topology.attachment();
        let uplink = nodes.wait_attached(node, topology.uplink(), reason)?;
        let driver = if topology.upper == Upper::Bridge { "bridge" } else { topology.model.driver() };
        ensure!(uplink.drivers.last().is_some_and(|last| last == driver), "{node} reports {:?}", uplink.drivers);
        let mode = uplink.mode.context("the datapath is not attached")?;
        ensure!(mode.is_xdp() == uses_xdp, "{node} uses {mode:?}");
        notes.push(format!("{}: {}", nodes.release(nodes.cluster.node(node)?), mode.name()));
    }
    Ok(notes)
}

/// Creates a pool in the client's subnet, and a dual-stack Service for each pod.
fn publish(nodes: &Nodes, topology: Topology) -> anyhow::Result<()> {
    let [first, last] = [0, 30].map(|number| topology.in_client_subnet(pool_address(number)));
    let api = nodes.cluster.api();
    let blocks = json!([{"start": first, "stop": last}, {"start": lan_v6(first), "stop": lan_v6(last)}]);
    api.apply(&objects::pool("lan", blocks))?;
    for (number, name, _) in PODS {
        let mut service = objects::dual_stack_service(name, Family::V4);
        service["metadata"]["labels"] = json!({LED_BY: LEADER});
        api.apply(&service)?;
        let pod = pod_address(BACKEND_NUMBER, number);
        for address in [IpAddr::from(pod), pod_v6(pod).into()] {
            let mut slice = objects::slice_of(name, &[], Family::of(address));
            slice["endpoints"] = json!([{"addresses": [address], "nodeName": BACKEND, "conditions": {"ready": true}}]);
            api.apply(&slice)?;
        }
    }
    Ok(())
}

/// Waits until all Services have their VIPs, and returns them.
fn vips(nodes: &Nodes) -> anyhow::Result<Vec<Vip>> {
    let mut vips = Vec::new();
    for (_, service, _) in PODS {
        let addresses = wait_until(&format!("Service {service} has two IPs"), WAIT_TIMEOUT, || {
            Ok(Some(nodes.cluster.addresses(service)?).filter(|addresses| addresses.len() == 2))
        })?;
        vips.extend(addresses.into_iter().map(|address| Vip { service, address }));
    }
    Ok(vips)
}

#[derive(Debug)]
struct Vip {
    service: &'static str,
    address: IpAddr,
}

impl Vip {
    fn port(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address, port)
    }
}

/// The client, and the VIPs to which it sends traffic.
struct Client {
    namespace: Namespace,
    vips: Vec<Vip>,
    topology: Topology,
}

impl Client {
    /// Waits until `node` is the leader for all VIPs, and the only node that answers ARP requests.
    fn wait_leader(&self, nodes: &Nodes, node: &str) -> anyhow::Result<()> {
        self.vips.iter().try_for_each(|vip| match vip.address {
            IpAddr::V4(address) => nodes.wait_leader(address, node),
            IpAddr::V6(address) => wait_for(&format!("{node} is the leader for {address}"), WAIT_TIMEOUT, || {
                Ok(nodes.cluster.leader(address)? == node)
            }),
        })
    }

    /// Returns the time from now until each VIP responds. Datagrams are used because TCP would add its retransmission
    /// timeout, and all VIPs are measured in parallel so that their times do not add up.
    fn outages(&self) -> anyhow::Result<Vec<Duration>> {
        let start = Instant::now();
        thread::scope(|scope| {
            let waits: Vec<_> = self.vips.iter().map(|vip| scope.spawn(|| self.wait_response(vip))).collect();
            waits.into_iter().map(|wait| Ok(wait.join().ok().context("a client panicked")?? - start)).collect()
        })
    }

    /// Returns the time of the VIP's next response to a datagram.
    fn wait_response(&self, vip: &Vip) -> anyhow::Result<Instant> {
        wait_until(&format!("{vip:?} responds"), WAIT_TIMEOUT, || {
            traffic::udp_request(&self.namespace, vip.port(53), b"failover", DATAGRAM_TIMEOUT)?;
            Ok(Some(Instant::now()))
        })
    }

    /// Opens long-lived connections, one set for each VIP.
    fn hold(&self) -> anyhow::Result<Vec<Held>> {
        let open = |vip: &Vip| {
            Held::open_with_timeout(&self.namespace, vip.port(80), CONNECTIONS, EXCHANGE_INTERVAL, WAIT_TIMEOUT)
        };
        self.vips.iter().map(open).collect()
    }

    /// Waits until every VIP serves a new connection with the client's source IP, and `held` have exchanged data.
    fn wait_served(&self, held: &[Held]) -> anyhow::Result<()> {
        let before: Vec<u64> = held.iter().map(Held::exchanged).collect();
        for Vip { service, address } in &self.vips {
            let response = wait_until(&format!("Service {service} responds on {address}"), WAIT_TIMEOUT, || {
                traffic::fetch(&self.namespace, SocketAddr::new(*address, 80), ATTEMPT_TIMEOUT).map(Some)
            })?;
            let source = self.topology.in_client_subnet(client_address(1));
            let source = if address.is_ipv4() { IpAddr::from(source) } else { lan_v6(source).into() };
            ensure!(response.client.ip() == source, "the pod of Service {service} sees {}", response.client);
        }
        wait_for("the open connections have exchanged data", WAIT_TIMEOUT, || {
            Ok(held.iter().zip(&before).all(|(held, before)| held.exchanged() >= before + CONNECTIONS as u64))
        })
    }

    /// Checks TCP transfers in both directions, and a UDP datagram of nearly the MTU, with every VIP.
    fn check_transfers(&self) -> anyhow::Result<()> {
        self.wait_served(&[])?;
        let payload = vec![b'x'; self.topology.mtu - DATAGRAM_OVERHEAD];
        for vip in &self.vips {
            for transfer in [traffic::upload, traffic::download] {
                let done =
                    transfer(&self.namespace, vip.port(80), TRANSFER_BYTES).with_context(|| format!("{vip:?}"))?;
                ensure!(done.sent == done.received, "{vip:?}: {done:?}");
            }
            wait_for(&format!("{vip:?} echoes a datagram of {} bytes", payload.len()), WAIT_TIMEOUT, || {
                Ok(traffic::udp_request(&self.namespace, vip.port(53), &payload, ATTEMPT_TIMEOUT)?.1 == payload)
            })?;
        }
        Ok(())
    }
}
