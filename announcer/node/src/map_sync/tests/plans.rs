//! Test plans for a small cluster: nodes n1 (the local one) to n4 on one segment, and one VIP.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use announcer_core::{
    forwarding::{Backend, Forwarding, ForwardingNode, Frontend, OwnLink, Source, Vip},
    state::{Mac, NodeName, ObjectName, Protocol, Reach},
};
use announcer_ebpf::abi::SourceKind;

pub(super) const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 25, 150, 222));

/// One element of a test forwarding plan.
#[derive(Debug, Clone, Copy)]
pub(super) enum Change {
    /// A Service's pods on one node, as (Service port, node number, number of ready pods).
    Pods(u16, u8, u32),
    /// A placeholder that adds no pods. Used alone, it produces a forwarding plan without any Service or VIP.
    Gone,
}

pub(super) fn frontend(port: u16) -> Frontend {
    Frontend { vip: VIP, protocol: Protocol::Tcp, port }
}

pub(super) fn plan(changes: &[Change]) -> Forwarding {
    let mut pods = BTreeMap::<u16, BTreeMap<u8, u32>>::new();
    for change in changes {
        if let Change::Pods(port, node, count) = change {
            pods.entry(*port).or_default().insert(*node, *count);
        }
    }
    let mut plan = Forwarding { cluster_uid: Some("cluster".to_owned()), ..Forwarding::default() };
    for n in 1..=4_u8 {
        let address = IpAddr::V4(Ipv4Addr::new(10, 25, 0, n));
        let mac = Mac([2, 0, 0, 0, 0, n]);
        if n == 1 {
            plan.links.insert("eth0".to_owned(), OwnLink { mac, mtu: 1_500, v4: Some(address), ..OwnLink::default() });
        }
        let links = BTreeMap::from([("eth0".to_owned(), Reach { mac, address, remote: false })]);
        let name = NodeName::from(format!("n{n}"));
        plan.sources.insert(address.into(), Source { kind: SourceKind::Node, node: Some(name.clone()) });
        plan.nodes.insert(
            name,
            ForwardingNode {
                me: n == 1,
                state: Some(announcer_core::state::NodeState::Up),
                supports_ipv6_decap: true,
                links,
                ..ForwardingNode::default()
            },
        );
    }
    if !pods.is_empty() {
        plan.vips.insert(VIP, Vip { leader_links: ["eth0".to_owned()].into(), term: 3, ..Vip::default() });
    }
    for (port, nodes) in pods {
        let local = nodes.get(&1).copied().unwrap_or(0);
        let address = |pod: u32| SocketAddr::new(Ipv4Addr::new(10, 244, 1, pod as u8).into(), 8_080);
        let backend = Backend {
            service: ObjectName { namespace: "shop".into(), name: format!("web-{port}") },
            weights: nodes.into_iter().map(|(node, pods)| (format!("n{node}"), pods)).collect(),
            local: (1..=local).map(|pod| (address(pod), true)).collect(),
            has_endpoints: true,
            affinity: None,
            ranges: None,
            node_port: None,
            passthrough: None,
            whole_ip: None,
        };
        plan.services.insert(frontend(port), Arc::new(backend));
    }
    plan
}
