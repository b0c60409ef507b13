//! The MTUs of the networks. Pods keep the MTU that their CNI sets.

use super::{Guard, Value, client::REMOTE_ADDRESS, hypervisor_firewall::Hypervisor};
use crate::{
    networks::commands::both,
    support::{
        cluster::Cluster,
        lab::{Namespace, Node},
    },
};

pub(super) const VALUES: &[Value] = &[Value::new("mtu-1500"), SMALL, JUMBO, NARROW_UPLINK];

const SMALL: Value = Value::new("mtu-1400").on_boot(|cluster, node| set_everywhere(cluster, node, 1_400));
pub(crate) const JUMBO: Value = Value::new("mtu-9000").on_boot(|cluster, node| set_everywhere(cluster, node, 9_000));
const NARROW_UPLINK: Value = Value::new("narrow-uplink").once(narrow_route_to_client);

fn set_everywhere(cluster: &Cluster, node: &Node, mtu: u32) -> anyhow::Result<Guard> {
    let hypervisor = Hypervisor::namespace(&cluster.lab, node);
    for machine in [&cluster.lab.lan, cluster.lab.client(), &node.namespace].into_iter().chain(&hypervisor) {
        set_on_machine(cluster, machine, mtu)?;
    }
    Ok(Box::new(()))
}

/// Sets the MTU of each veth that does not lead to a pod. A bridge adopts the MTU of its ports.
fn set_on_machine(cluster: &Cluster, machine: &Namespace, mtu: u32) -> anyhow::Result<()> {
    let listed = machine.text("ip -brief link show type veth")?;
    let names = listed.lines().filter_map(|line| Some(line.split_once('@')?.0));
    let nics = names.filter(|name| cluster.pods.iter().all(|pod| pod.link() != *name));
    machine.ip(&nics.map(|name| format!("link set dev {name} mtu {mtu}")).collect::<Vec<_>>())
}

fn narrow_route_to_client(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.lab.lan.ip(&both(REMOTE_ADDRESS).map(|client| format!("route add {client} dev c1 mtu lock 1300")))
}
