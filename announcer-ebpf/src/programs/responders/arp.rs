//! ARP for VIPs (RFC 826, RFC 5227).
//!
//! The leader of a VIP on this interface answers requests for it: broadcast, unicast, and probes with sender 0.0.0.0.
//! All other nodes drop them, because a kernel that has the address on any interface would answer. They pass requests
//! up only while Cilium may still announce a VIP that has no leader ([`VIP_PASS_REQUESTS`]). If another MAC claims
//! a VIP that this node leads or is probing, the agent is notified of the address conflict, and the message is passed
//! up unanswered. The exception is a host to which announcer has left the IP: its requests for VIPs are answered.

use announcer_ebpf::{
    abi::{
        AGENT_TIMEOUT, Addr, Event, EventKind, Outcome, Ticks, VIP_CONFLICT_CHECK, VIP_PASS_REQUESTS, VipEntry,
        hash_addr_v4,
    },
    liveness::agent_silence,
    packet::{Frame, arp, ethernet, ethernet::Mac},
};

use crate::{
    kernel::Shared,
    maps::EVENTS,
    programs::{
        counters::{count_answer, now},
        hook::Hook,
        lookup::{
            find_peer, find_vip, find_vip_or_taken_ip, link, link_slot, maybe_peer, maybe_vip, own_mac, tables,
            vip_first_bucket,
        },
    },
};

/// Handles an ARP frame.
#[inline(always)]
pub(crate) fn arp<H: Hook>(hook: H) -> Outcome {
    let frame = hook.frame();
    let Some(tables) = tables() else { return Outcome::NotOurs };
    if hook.runs_after_xdp() || !frame.has(ethernet::LEN + arp::LEN) {
        return Outcome::NotOurs;
    }
    let own = own_mac(link(tables));
    let (part, destination) = (frame.part(ethernet::LEN), ethernet::destination(frame));
    let Some(message) = arp::parse(part) else { return Outcome::NotOurs };
    if (destination != own && !destination.is_group()) || message.sender_mac == own {
        return Outcome::NotOurs;
    }
    if maybe_vip(tables, hash_addr_v4(message.sender)) {
        let conflict = check_conflict(Addr::v4(message.sender), message.sender_mac, Outcome::ArpForeignClaim);
        let is_client = || message.wants_reply() && find_vip(Addr::v4(message.sender)).is_none();
        if conflict != Outcome::NotOurs && !is_client() {
            return conflict;
        }
    }
    let addr_hash = hash_addr_v4(message.target);
    if !message.wants_reply() || !maybe_vip(tables, addr_hash) {
        return Outcome::NotOurs;
    }
    let found = vip_first_bucket(tables, addr_hash, Addr::v4(message.target));
    let Some(vip) = found else { return Outcome::NotOurs };
    let Some(now) = now() else { return Outcome::Expired };
    if !should_answer(vip.entry, now) {
        return unanswered(vip.entry, Outcome::ArpSuppressed);
    }
    arp::write_reply(part, message, own);
    ethernet::set_addresses(frame, message.sender_mac, own);
    count_answer(vip.index);
    Outcome::ArpAnswered
}

/// Returns whether this node currently answers ARP and NDP requests for a VIP on this interface.
#[inline(always)]
pub(crate) fn should_answer(vip: Shared<VipEntry>, now: Ticks) -> bool {
    let (leader_links, flags) = (vip.leader_links, vip.flags);
    leader_links >> link_slot() & 1 != 0 && !VipEntry::is_paused(flags, now)
}

/// Returns the outcome for an ARP or NDP request that this node does not answer. The request is normally dropped with
/// the outcome `suppressed`, but a flag of the VIP can require passing it to the kernel.
#[inline(always)]
pub(crate) fn unanswered(vip: Shared<VipEntry>, suppressed: Outcome) -> Outcome {
    let is_passed = vip.flags & VIP_PASS_REQUESTS != 0;
    if is_passed { Outcome::NotOurs } else { suppressed }
}

/// Checks for an address conflict when a host with another MAC address claims `addr` in an ARP or NDP packet.
///
/// There is a conflict if the address is a VIP that this node announces or is running duplicate address detection for.
/// The function then notifies the agent and returns `on_conflict`. Otherwise, it returns the packet's outcome.
///
/// The notification is lost if the ring buffer is full, but the other host will repeat its claim.
#[inline(always)]
pub(crate) fn check_conflict(addr: Addr, mac: Mac, on_conflict: Outcome) -> Outcome {
    let Some(vip) = find_vip_or_taken_ip(addr) else { return Outcome::NotOurs };
    let (leader_links, flags) = (vip.entry.leader_links, vip.entry.flags);
    let is_leader = leader_links >> link_slot() & 1 != 0;
    if !is_leader && flags & VIP_CONFLICT_CHECK == 0 {
        return Outcome::NotOurs;
    }
    let Some(now) = now() else { return Outcome::Expired };
    if is_leader
        && may_take_over(mac, now)
        && let Some(tables) = tables()
    {
        // If the agent has resumed, it rechecks the entry within a second.
        tables.vip_mut(vip.index).flags = VipEntry::yield_at(flags, now);
    }
    notify_agent(EventKind::ForeignClaim, addr, mac);
    on_conflict
}

/// Notifies the agent that the host with the address `mac` has claimed the VIP `addr`.
#[inline(always)]
pub(super) fn notify_agent(kind: EventKind, addr: Addr, mac: Mac) {
    if let Some(mut entry) = EVENTS.reserve(0) {
        entry.write(Event { kind: kind as u32, link: link_slot(), addr, mac: mac.bytes(), _pad: 0 });
        entry.submit(0);
    }
}

/// Returns whether the sender of an ARP or NDP packet may take over a VIP that this node announces. The sender must be
/// a peer, and this node's agent must have stopped sending heartbeats.
///
/// Always returns false if the nodes have a shared authentication key. Peers then take over VIPs with signed messages;
/// see [`super::liveness`].
#[inline(always)]
fn may_take_over(mac: Mac, now: Ticks) -> bool {
    let Some(tables) = tables() else { return false };
    let runtime = tables.runtime();
    // An agent that has never sent a heartbeat does not count as dead.
    !runtime.has_peer_key()
        && runtime.agent_heartbeat != 0
        && agent_silence(&runtime, now) > AGENT_TIMEOUT
        && maybe_peer(tables, mac)
        && find_peer(mac).is_some()
}
