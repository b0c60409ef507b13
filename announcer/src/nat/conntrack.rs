//! Deletes conntrack entries with an outdated NAT decision: those of outgoing flows whose egress has ended, those of
//! masqueraded UDP flows whose egress has begun, and those of UDP flows that go to a VIP, but not to one of its serving
//! endpoints.
//!
//! The kernel evaluates NAT rules for a flow's first packet only, and a UDP flow lasts for as long as its client sends.
//! Without this, a client with a fixed source port would stay with a removed pod, or stay untranslated if it started
//! while the Service had no endpoints. kube-proxy applies the same rule (pkg/proxy/conntrack/cleanup.go).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
};

use announcer_core::{
    forwarding::{Frontend, node_services::NodeService},
    state::Protocol,
};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    conntrack::{self, ConntrackAttribute, ConntrackMessage, IPTuple, ProtoTuple, Tuple},
};
use rtnetlink::{
    packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, Nla},
    sys::protocols::NETLINK_NETFILTER,
};

use super::{
    netlink::Netlink,
    whole_ip::{LABEL, REVERSED_LABEL},
};

// From <linux/netfilter/nfnetlink_conntrack.h>.
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_LABELS: u16 = 22;

/// The conntrack entry of a UDP flow.
#[derive(Debug, Clone, Copy)]
pub(super) struct UdpEntry {
    pub(super) source: SocketAddr,
    destination: SocketAddr,
    /// The source after SNAT.
    pub(super) translated_source: SocketAddr,
    /// The destination after DNAT.
    pub(super) translated_destination: SocketAddr,
}

impl UdpEntry {
    /// Returns `None` for another protocol.
    fn parse(entry: &[ConntrackAttribute]) -> Option<Self> {
        let (mut original, mut reply) = (None, None);
        for attribute in entry {
            match attribute {
                ConntrackAttribute::CtaTupleOrig(tuple) => original = udp_ends(tuple),
                ConntrackAttribute::CtaTupleReply(tuple) => reply = udp_ends(tuple),
                _ => {}
            }
        }
        let (source, destination) = original?;
        let (translated_destination, translated_source) = reply?;
        Some(Self { source, destination, translated_source, translated_destination })
    }
}

/// Tracks the UDP frontends that may have stale conntrack entries. Frontends are identified by VIP and port.
#[derive(Debug, Default)]
pub(super) struct UdpFlows {
    /// The serving endpoints of each frontend that the nftables table translates.
    serving: BTreeMap<SocketAddr, BTreeSet<SocketAddr>>,
    /// The frontends whose conntrack entries must be checked for staleness. The conntrack table is read only if this
    /// set is not empty.
    unchecked: BTreeSet<SocketAddr>,
}

impl UdpFlows {
    /// Records the Services that the nftables table translates, and schedules conntrack cleanup for each UDP frontend
    /// (VIP and port) that is new, was removed, or has lost an endpoint.
    ///
    /// The cleanup deletes all flows of a removed frontend, because its endpoints are no longer tracked.
    pub(super) fn set_services(&mut self, services: &BTreeMap<Frontend, NodeService>) {
        let udp = services.iter().filter_map(|(frontend, service)| Some((if_udp(*frontend)?, service.serving.clone())));
        let mut before = std::mem::replace(&mut self.serving, udp.collect());
        for (frontend, serving) in &self.serving {
            if before.remove(frontend).is_none_or(|before| !before.is_subset(serving)) {
                self.unchecked.insert(*frontend);
            }
        }
        self.unchecked.extend(before.into_keys());
    }

    /// Makes the next [`Self::delete_stale`] call check these frontends for stale conntrack entries. Frontends that are
    /// not UDP are ignored.
    pub(super) fn recheck(&mut self, frontends: impl IntoIterator<Item = Frontend>) {
        self.unchecked.extend(frontends.into_iter().filter_map(if_udp));
    }

    /// Deletes the stale entries from the conntrack table of this thread's network namespace.
    ///
    /// # Errors
    /// Fails if the kernel rejects a request. The next call checks the same frontends again.
    pub(super) fn delete_stale(&mut self) -> io::Result<()> {
        if self.unchecked.is_empty() {
            return Ok(());
        }
        delete(|entry| self.is_stale(entry))?;
        self.unchecked.clear();
        Ok(())
    }

    /// Returns whether a conntrack entry is stale.
    ///
    /// An entry is stale if it is a UDP flow to a frontend that is scheduled for cleanup, and the source of its reply
    /// tuple is not a serving endpoint of that frontend.
    fn is_stale(&self, entry: &[ConntrackAttribute]) -> bool {
        let Some(flow) = UdpEntry::parse(entry) else { return false };
        self.unchecked.contains(&flow.destination)
            && self.serving.get(&flow.destination).is_none_or(|serving| !serving.contains(&flow.translated_destination))
    }
}

/// Deletes the entries of the outgoing flows that are exempt from masquerading, if their pod's IP matches `has_ended`.
pub(super) fn delete_exempt_flows(has_ended: impl Fn(&IpAddr) -> bool) -> io::Result<()> {
    delete(|entry| exempt_pod(entry).is_some_and(|pod| has_ended(&pod)))
}

/// Deletes the entries of the UDP flows that match `is_stale`.
pub(super) fn delete_udp_flows(is_stale: impl Fn(UdpEntry) -> bool) -> io::Result<()> {
    delete(|entry| UdpEntry::parse(entry).is_some_and(&is_stale))
}

fn labels(entry: &[ConntrackAttribute]) -> u128 {
    let mut bytes = [0; size_of::<u128>()];
    let labels = entry.iter().find(|attribute| attribute.kind() == CTA_LABELS && attribute.value_len() == bytes.len());
    labels.inspect(|labels| labels.emit_value(&mut bytes));
    u128::from_ne_bytes(bytes)
}

/// Returns the pod's IP, or `None` unless the entry is that of an exempt outgoing flow.
fn exempt_pod(entry: &[ConntrackAttribute]) -> Option<IpAddr> {
    let labels = labels(entry);
    entry.iter().find_map(|attribute| {
        let tuple = match attribute {
            ConntrackAttribute::CtaTupleOrig(tuple) if labels & LABEL != 0 => tuple,
            ConntrackAttribute::CtaTupleReply(tuple) if labels & REVERSED_LABEL != 0 => tuple,
            _ => return None,
        };
        let Some(Tuple::Ip(addresses)) = tuple.first() else { return None };
        let Some(IPTuple::SourceAddress(source)) = addresses.first() else { return None };
        Some(*source)
    })
}

/// Deletes the entries that match `is_stale`, which must reject an entry without a tuple.
fn delete(is_stale: impl Fn(&[ConntrackAttribute]) -> bool) -> io::Result<()> {
    let netlink = Netlink::open(NETLINK_NETFILTER)?;
    let all_families = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, 0);
    let dump = (NLM_F_REQUEST | NLM_F_DUMP, NetfilterMessage::new(all_families, ConntrackMessage::Get(Vec::new())));
    for entry in netlink.request_filtered(vec![dump], |entry| is_stale(attributes(entry)))? {
        // A request without a tuple would flush the table, but every stale entry has one.
        let key = attributes(&entry).iter().filter(|attribute| {
            matches!(attribute, ConntrackAttribute::CtaTupleOrig(_)) || matches!(attribute.kind(), CTA_ID | CTA_ZONE)
        });
        let delete = NetfilterMessage::new(entry.header.clone(), ConntrackMessage::Delete(key.cloned().collect()));
        match netlink.request(vec![(NLM_F_REQUEST | NLM_F_ACK, delete)]) {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => return Err(error),
            // The entry may have expired since the dump.
            _ => {}
        }
    }
    Ok(())
}

fn if_udp(frontend: Frontend) -> Option<SocketAddr> {
    (frontend.protocol == Protocol::Udp).then(|| SocketAddr::new(frontend.vip, frontend.port))
}

/// Returns the attributes of an entry in a conntrack dump.
fn attributes(entry: &NetfilterMessage) -> &[ConntrackAttribute] {
    match &entry.inner {
        NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) => attributes,
        _ => &[],
    }
}

/// Returns the source and destination of a conntrack tuple, or `None` unless it is UDP.
fn udp_ends(tuple: &[Tuple]) -> Option<(SocketAddr, SocketAddr)> {
    // The kernel emits the attributes in this order (ctnetlink_dump_tuples in net/netfilter/nf_conntrack_netlink.c).
    let [Tuple::Ip(addresses), Tuple::Proto(ports), ..] = tuple else { return None };
    let [IPTuple::SourceAddress(from), IPTuple::DestinationAddress(to)] = addresses[..] else { return None };
    match ports[..] {
        [
            ProtoTuple::Protocol(conntrack::Protocol::Udp),
            ProtoTuple::SourcePort(from_port),
            ProtoTuple::DestinationPort(to_port),
        ] => Some((SocketAddr::new(from, from_port), SocketAddr::new(to, to_port))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use announcer_node::driver::WholeIpNat;

    use super::*;
    use crate::nat::{services, whole_ip};

    const VIP: &str = "192.0.2.1:53";
    const PODS: [&str; 2] = ["10.244.1.1:5353", "10.244.2.1:5353"];

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    /// Builds a Service with a TCP and a UDP port of the same number.
    fn service(vip: &str, pods: &[&str]) -> BTreeMap<Frontend, NodeService> {
        let (vip, endpoints) = (address(vip), pods.iter().copied().map(address).collect::<Vec<_>>());
        let service = NodeService { serving: endpoints.iter().copied().collect(), endpoints, ranges: None };
        let port = |protocol| (Frontend { vip: vip.ip(), protocol, port: vip.port() }, service.clone());
        [Protocol::Tcp, Protocol::Udp].map(port).into()
    }

    /// Builds the conntrack entry of a flow to `to` that is translated to `pod`.
    fn entry(protocol: conntrack::Protocol, to: &str, pod: &str) -> [ConntrackAttribute; 2] {
        let tuple = |from: SocketAddr, to: SocketAddr| {
            let addresses = vec![IPTuple::SourceAddress(from.ip()), IPTuple::DestinationAddress(to.ip())];
            let (from, to) = (ProtoTuple::SourcePort(from.port()), ProtoTuple::DestinationPort(to.port()));
            vec![Tuple::Ip(addresses), Tuple::Proto(vec![ProtoTuple::Protocol(protocol), from, to])]
        };
        let client = address("10.28.0.2:514");
        [
            ConntrackAttribute::CtaTupleOrig(tuple(client, address(to))),
            ConntrackAttribute::CtaTupleReply(tuple(address(pod), client)),
        ]
    }

    #[test]
    fn udp_conntrack_entry_is_stale_unless_its_endpoint_is_serving() {
        let mut flows = UdpFlows::default();
        flows.set_services(&service(VIP, &PODS[..1]));
        let is_stale = |to, pod| flows.is_stale(&entry(conntrack::Protocol::Udp, to, pod));
        assert_eq!(PODS.map(|pod| is_stale(VIP, pod)), [false, true]);
        assert!(is_stale(VIP, VIP), "the flow was not translated");
        assert!(!is_stale("192.0.2.2:53", PODS[1]), "the flow belongs to other software");
        assert!(!flows.is_stale(&entry(conntrack::Protocol::Tcp, VIP, PODS[1])));
    }

    #[test]
    fn only_masqueraded_flow_that_egress_translates_is_outdated() {
        let net = |text: &str| text.parse().unwrap();
        let pod = address(PODS[0]);
        let plan = WholeIpNat {
            addresses: vec![net("10.25.0.1/24")],
            cluster: vec![net("10.25.0.2/32")],
            other_subnets: [(net("10.26.0.0/24"), [pod.ip()].into())].into(),
            ..WholeIpNat::default()
        };
        for (source, to, expected) in [
            ("10.25.0.1:1024", "198.51.100.1:5060", true),
            (PODS[0], "198.51.100.1:5060", false),
            // The address of a VPN interface.
            ("100.64.0.1:1024", "198.51.100.1:5060", false),
            ("10.25.0.1:1024", "10.25.0.2:5060", false),
            ("10.25.0.1:1024", "10.26.0.9:5060", false),
            ("10.25.0.1:1024", "240.0.0.5:5060", false),
        ] {
            let (translated_source, destination) = (address(source), address(to));
            let entry = UdpEntry { source: pod, destination, translated_source, translated_destination: destination };
            assert_eq!(whole_ip::should_have_vip(&plan, entry), expected, "{entry:?}");
        }
    }

    #[test]
    fn conntrack_cleanup_is_triggered_by_endpoint_removal_but_not_by_addition() {
        let mut flows = UdpFlows::default();
        let mut is_checked = |services| {
            flows.set_services(&services);
            !std::mem::take(&mut flows.unchecked).is_empty()
        };
        assert!(is_checked(service(VIP, &PODS[..1])), "flows may be older than the agent");
        assert!(!is_checked(service(VIP, &PODS)));
        assert!(is_checked(service(VIP, &PODS[1..])));
        assert!(is_checked(BTreeMap::new()));
        assert!(!is_checked(BTreeMap::new()));
    }

    #[test]
    fn conntrack_entries_of_service_deleted_during_agent_restart_are_stale() {
        for (vip, pod) in [(VIP, PODS[0]), ("[2001:db8::1]:53", "[fd00:244::1]:5353")] {
            let mut flows = UdpFlows::default();
            let elements = services::elements(service(vip, &[pod]).iter(), &Default::default());
            flows.recheck(elements.keys().filter_map(|(_, key)| services::udp_frontend(key)));
            assert!(flows.is_stale(&entry(conntrack::Protocol::Udp, vip, pod)), "{vip}");
        }
    }
}
