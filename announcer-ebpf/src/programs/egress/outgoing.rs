//! tc egress: stores a flow for the first packet that a pod with egress sends to a host outside the cluster. The packet
//! is then translated like any reply. See `docs/design/whole-ip.md`.
//!
//! The agent's nftables rules exempt the same packets from masquerading (`announcer/src/nat/whole_ip.rs`). A packet
//! whose flow cannot be stored is therefore dropped, because it would leave with the pod's IP.

use announcer_ebpf::{
    abi::{Addr, BOTH_WAYS, EgressPod, FlowEntry, FlowKey, FlowTableKey, Outcome, ReplyKey, SourceKind},
    conntrack,
    packet::{Frame, ethernet, ip, transport},
};
use aya_ebpf::bindings::BPF_NOEXIST;

use super::headers::{Headers, fragment_key, headers, hide_later_fragments, l4_header, parse_transport};
use crate::{
    kernel::{Context, Shared, SharedMap, Skb, Tables, atomic_add, global_function},
    maps::{EGRESS_PODS, FLOWS},
    programs::{
        backend::{
            direct_sender,
            flow_table::{
                find, find_reply, find_request, is_alive, is_reply_of, note_shared_port, reply_table_key, request_key,
            },
            half_open,
        },
        capture,
        counters::{count_dropped, now},
        lookup::{find_peer, find_source, find_vip, link, reply_leader, tables},
    },
};

/// An outgoing flow that is not stored yet. It has no padding, because the verifier rejects uninitialized arguments.
#[repr(C)]
struct Outgoing {
    flow: FlowKey,
    pod: Addr,
    entry: FlowEntry,
}

impl Outgoing {
    #[inline(always)]
    fn new(tables: Tables, pod: Shared<EgressPod>, key: &ReplyKey, opened: FlowEntry) -> Self {
        let ReplyKey { client, client_port, pod_port: port, protocol, .. } = *key;
        let generation = tables.endpoint(pod.endpoint).generation;
        // The first packet must take the same path as those after the remote host's reply.
        let entry = FlowEntry {
            vip: pod.vip,
            port,
            client_port,
            port_at_pod: client_port,
            endpoint: pod.endpoint,
            generation,
            vip_index: pod.vip_index,
            leader: reply_leader(tables, pod.vip_index),
            link: pod.link,
            ..opened
        };
        Self { flow: FlowKey { client, vip: pod.vip, client_port, port, protocol, _pad: [0; 3] }, pod: key.pod, entry }
    }

    #[inline(always)]
    const fn reply_key(&self) -> ReplyKey {
        let FlowKey { client, client_port, port, protocol, .. } = self.flow;
        ReplyKey { pod: self.pod, client, pod_port: port, client_port, protocol }
    }
}

global_function!(
    /// Stores a flow if the packet opens one. Returns an outcome only if the packet must be dropped.
    pub(super) fn open_flow(skb: Skb) -> Option<Outcome> {
        let tables = tables()?;
        let now = now()?;
        let Headers { ip: header, .. } = headers(skb)?;
        if header.fragment == ip::LATER_FRAGMENT {
            return None;
        }
        let l4 = l4_header(skb, header.header_len, transport::min_len(header.protocol))?;
        let (key, segment) = parse_transport(&header, l4)?;
        let opened = conntrack::open_outgoing(segment, now)?;
        let pod = EGRESS_PODS.lookup(key.pod)?;
        let new = Outgoing::new(tables, pod, &key, opened);
        if !is_new_flow(&new) || !needs_vip(skb, &new) {
            return None;
        }
        let outcome = if !claim_port(&new) {
            Outcome::DropEgressPortTaken
        } else if !store_outgoing(&new) {
            Outcome::DropEgressFlowLimit
        } else {
            return None;
        };
        hide_fragments_of_dropped(skb, &new.flow.vip);
        count_dropped(new.entry.vip_index.into());
        if capture::is_on() {
            capture::note_reply(&new.reply_key(), &new.entry);
        }
        Some(outcome)
    }
);

global_function!(
    /// Calls [`hide_later_fragments`] for the dropped packet.
    fn hide_fragments_of_dropped(skb: Skb, vip: &Addr) {
        let Some(now) = now() else { return };
        if let Some(Headers { ip: header, v6 }) = headers(skb) {
            hide_later_fragments(&header, &fragment_key(&header, v6), *vip, now);
        }
    }
);

global_function!(
    /// Returns false if the packet continues a flow or answers a direct request. Otherwise, removes the entry of the
    /// pod's earlier flow with these ports, and returns true.
    fn is_new_flow(new: &Outgoing) -> bool {
        let Some(tables) = tables() else { return false };
        let (key, now) = (new.reply_key(), new.entry.seen);
        if let Some(found) = find_reply(tables, &key) {
            let existing = &*found.entry;
            if conntrack::continues_flow(existing, &new.entry) && is_alive(tables, existing, key.protocol, now) {
                return false;
            }
            let key = reply_table_key(&key, found.direction);
            found.remove(&key);
        }
        key.protocol == ip::TCP || !direct_sender::is_reply(&new.flow, now)
    }
);

global_function!(
    /// Returns whether the packet leaves through an interface that receives traffic for VIPs, neither its destination
    /// nor its next hop is in the cluster, and its destination is not in [`EgressPod::other_subnets`]. The next hop
    /// identifies the pods that are in no pod CIDR and in no Service.
    fn needs_vip(skb: Skb, new: &Outgoing) -> bool {
        let Some(tables) = tables() else { return false };
        // Linux 6.1 does not accept a global function's argument as the key of a map operation.
        let (pod, to) = (new.pod, new.flow.client);
        let Some(pod) = EGRESS_PODS.lookup(&pod) else { return false };
        if pod.other_subnets.iter().any(|subnet| subnet.contains(to)) {
            return false;
        }
        let frame = skb.frame();
        let is_to_lan = link(tables).ifindex == skb.ifindex()
            && skb.vlan_present() == 0
            && frame.has(ethernet::LEN)
            && find_peer(ethernet::destination(frame)).is_none();
        let is_member = || find_source(to).is_some_and(|source| source.kind != SourceKind::Router as u16);
        is_to_lan && to.is_unicast() && !is_member() && find_vip(to).is_none()
    }
);

global_function!(
    /// Returns false if the remote host's replies would match another socket's open flow. Otherwise, removes any entry
    /// that they would match, and returns true.
    fn claim_port(new: &Outgoing) -> bool {
        let Some(tables) = tables() else { return false };
        let Some(other) = find_request(&new.flow, find(&request_key(&new.flow, BOTH_WAYS))) else { return true };
        let entry = &*other.entry;
        let is_open = !entry.state.is_closed() && is_alive(tables, entry, new.flow.protocol, new.entry.seen);
        if is_open && !is_reply_of(tables, entry, &new.reply_key()) {
            return false;
        }
        let key = request_key(&new.flow, other.direction);
        other.remove(&key);
        true
    }
);

global_function!(
    /// Inserts the flow. Returns false if the pod's budget is exhausted or the flow table is full.
    fn store_outgoing(new: &Outgoing) -> bool {
        // Linux 6.1 does not accept a global function's argument as the key or value of a map operation.
        let (pod, entry) = (new.pod, new.entry);
        let Some(mut pod) = EGRESS_PODS.lookup_mut(&pod).filter(|pod| pod.budget > 0) else { return false };
        let by_port = request_key(&new.flow, BOTH_WAYS);
        let is_alone =
            half_open::find(&by_port).is_none() && FLOWS.insert(&by_port, &entry, BPF_NOEXIST.into()).is_ok();
        atomic_add(&mut pod.budget, if is_alone { -1 } else { -2 });
        if is_alone {
            return true;
        }
        note_shared_port(new.flow.client, entry.seen);
        // The entry for replies comes last, because the pod's next packet repeats these steps only if that one is
        // missing.
        FLOWS.insert(FlowTableKey::of_request(&new.flow), &entry, 0).is_ok()
            && FLOWS.insert(FlowTableKey::of_reply(&new.reply_key()), &entry, 0).is_ok()
    }
);
