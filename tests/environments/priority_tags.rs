use std::any::Any;

use super::Environment;
use crate::{
    cluster::Cluster,
    lab::{
        Node,
        foreign::{Foreign, Place, vlan_tag_program},
    },
};

pub(super) const ENVIRONMENT: Environment = Environment {
    name: "priority tags",
    description: "Clients send priority-tagged frames (VLAN 0), as some switches, phones and Windows NICs do",
    flags: &[],
    set_up,
};

/// The IEEE 802.1Q tag that clients add to their frames: priority 3, VLAN ID 0.
const TAG: u16 = 3 << 13;

fn set_up(cluster: &Cluster, node: &Node) -> anyhow::Result<Box<dyn Any>> {
    if node.number != 1 {
        return Ok(Box::new(()));
    }
    let tag = |client| Foreign::attach_program(client, "eth0", Place::TcxEgress, "tags", &vlan_tag_program(TAG));
    Ok(Box::new(cluster.lab.clients.iter().map(tag).collect::<anyhow::Result<Vec<_>>>()?))
}
