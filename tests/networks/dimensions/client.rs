//! Where the client is.

use std::net::{IpAddr, Ipv4Addr};

use super::{Guard, Value};
use crate::{
    networks::commands::{assign, both, filter, header, nat, route_default},
    support::{
        bgp,
        cluster::Cluster,
        lab::{
            GATEWAY, Lab, Node, RoadWarrior,
            foreign::{Foreign, Place, vlan_tag_program},
            lan_v6,
        },
    },
};

pub(super) const VALUES: &[Value] =
    &[Value::new("lan-client"), ROUTED, FIREWALLED, PORT_FORWARD, POLICY_ROUTED, PRIORITY_TAGS, VPN];

pub(crate) const ROUTED: Value = Value::new("routed-client").once(move_behind_router);
pub(crate) const FIREWALLED: Value = Value::new("firewalled-client").once(move_behind_firewall);
pub(crate) const PORT_FORWARD: Value = Value::new("port-forward").once(move_behind_router);
pub(crate) const POLICY_ROUTED: Value = Value::new("policy-routing")
    .once(|cluster| make_router_stateful(&cluster.lab))
    .on_boot(route_replies_through_firewall);
pub(crate) const PRIORITY_TAGS: Value = Value::new("priority-tags").on_boot(tag_frames);
pub(crate) const VPN: Value = Value::new("vpn-client").on_boot(connect_vpn).unpaired();

/// The address of a client behind the router.
pub(super) const REMOTE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 25, 151, 101);
const REMOTE_GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 25, 151, 1);

/// Makes the router translate a public address to `vip`, and returns that address.
pub(crate) fn forward_to(lab: &Lab, vip: IpAddr) -> anyhow::Result<IpAddr> {
    let public: IpAddr = match vip {
        IpAddr::V4(vip) => Ipv4Addr::new(10, 25, 152, vip.octets()[3]).into(),
        IpAddr::V6(vip) => lan_v6(Ipv4Addr::new(10, 25, 152, vip.octets()[15])).into(),
    };
    let ip = header(&vip.to_string());
    nat(&lab.lan, "prerouting", &format!("{ip} daddr {public} dnat {ip} to {vip}"))?;
    Ok(public)
}

fn move_behind_router(cluster: &mut Cluster) -> anyhow::Result<()> {
    let (router, client) = (&cluster.lab.lan, cluster.lab.client());
    router.text("ip link set c1 nomaster")?;
    assign(router, "c1", REMOTE_GATEWAY)?;
    client.text("ip addr flush dev eth0 scope global")?;
    assign(client, "eth0", REMOTE_ADDRESS)?;
    route_default(client, REMOTE_GATEWAY)
}

fn move_behind_firewall(cluster: &mut Cluster) -> anyhow::Result<()> {
    move_behind_router(cluster)?;
    make_router_stateful(&cluster.lab)
}

fn make_router_stateful(lab: &Lab) -> anyhow::Result<()> {
    filter(&lab.lan, "inet", "forward", &["ct state invalid drop"])
}

/// Marks replies by their conntrack entry. `ip rule from POOL` would match in neither mode, because netfilter too
/// restores the VIP only after routing.
fn route_replies_through_firewall(_: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    let machine = &node.namespace;
    let is_on_lan = !machine.text(&format!("ip route get {GATEWAY}"))?.contains(" via ");
    if is_on_lan {
        let mark =
            |pool: &str| format!("ct direction reply ct original {} daddr {pool} meta mark set 16", header(pool));
        filter(machine, "inet", "prerouting", &bgp::SERVICES.map(mark))?;
        machine.ip(&both(GATEWAY).map(|via| format!("route add default via {via} table 100")))?;
        machine.text("ip -4 rule add fwmark 16 table 100")?;
        machine.text("ip -6 rule add fwmark 16 table 100")?;
    }
    Ok(Box::new(()))
}

fn tag_frames(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    /// The IEEE 802.1Q tag: priority 3, VLAN ID 0.
    const TAG: u16 = 3 << 13;
    let attach =
        || Foreign::attach_program(cluster.lab.client(), "eth0", Place::TcxEgress, "tags", &vlan_tag_program(TAG));
    Ok(Box::new((node.number == 1).then(attach).transpose()?))
}

fn connect_vpn(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    Ok(Box::new(RoadWarrior::connect(cluster.lab.run, &format!("road-{}", node.name), &node.namespace)?))
}
