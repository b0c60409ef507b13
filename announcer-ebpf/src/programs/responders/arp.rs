//! ARP for VIPs (RFC 826, RFC 5227).
//!
//! The leader of a VIP on this interface answers requests for it: broadcast, unicast, and probes with sender 0.0.0.0.
//! All other nodes drop them, because a kernel that has the address on any interface would answer. They pass requests
//! up only while Cilium may still announce a VIP that has no leader ([`VIP_PASS_REQUESTS`]). If another MAC claims
//! a VIP that this node leads or is probing, the agent is notified of the address conflict, and the message is passed
//! up unanswered. The exception is a host to which announcer has left the IP: its requests for VIPs are answered.

use announcer_ebpf::{
    abi::{
        AGENT_TIMEOUT, Addr, Event, EventKind, Outcome, TICK_SHIFT, TablesHeader, Ticks, VIP_CONFLICT_CHECK,
        VIP_PASS_REQUESTS, VipEntry, elapsed, hash_addr_v4,
    },
    packet::{Frame, arp, ethernet, ethernet::Mac},
};

use crate::{
    maps::EVENTS,
    programs::{
        counters::{count_vip, now},
        hook::Hook,
        ingress::handover_receive::find_peer,
        lookup::{
            find_vip, find_vip_or_taken_ip, link, link_slot, maybe_peer, maybe_vip, own_mac, tables, tables_header,
            vip_first_bucket,
        },
    },
};

/// Handles an ARP frame.
#[inline(always)]
pub(crate) fn arp<H: Hook>(hook: H) -> u32 {
    let frame = hook.frame();
    let Some(tables) = tables() else { return Outcome::NotOurs as u32 };
    let tables_header: *const TablesHeader = tables.cast();
    if hook.runs_after_xdp() || !frame.has(ethernet::LEN + arp::LEN) {
        return Outcome::NotOurs as u32;
    }
    let own = own_mac(link(tables_header));
    // SAFETY: the frame length was checked to cover the headers.
    let (part, destination, message) = unsafe {
        let part = frame.part(ethernet::LEN);
        (part, ethernet::destination(frame), arp::parse(part))
    };
    let Some(message) = message else { return Outcome::NotOurs as u32 };
    if (destination != own && !destination.is_group()) || message.sender_mac == own {
        return Outcome::NotOurs as u32;
    }
    if maybe_vip(tables_header, hash_addr_v4(message.sender)) {
        let conflict = check_conflict(Addr::v4(message.sender), message.sender_mac);
        let is_client = || message.wants_reply() && find_vip(Addr::v4(message.sender)).is_none();
        if conflict != Outcome::NotOurs as u32 && !is_client() {
            return if conflict == CONFLICT { Outcome::ArpForeignClaim as u32 } else { conflict };
        }
    }
    let addr_hash = hash_addr_v4(message.target);
    if !message.wants_reply() || !maybe_vip(tables_header, addr_hash) {
        return Outcome::NotOurs as u32;
    }
    let found = vip_first_bucket(tables, addr_hash, Addr::v4(message.target));
    let Some((index, vip)) = found else { return Outcome::NotOurs as u32 };
    let Some(now) = now() else { return Outcome::Expired as u32 };
    if !should_answer(vip, now) {
        return unanswered(vip, Outcome::ArpSuppressed);
    }
    // SAFETY: the frame length was checked to cover the headers.
    unsafe {
        arp::write_reply(part, message, own);
        ethernet::set_addresses(frame, message.sender_mac, own);
    }
    count_vip(index, |counters| counters.answers = counters.answers.wrapping_add(1));
    Outcome::ArpAnswered as u32
}

/// Returns whether this node currently answers ARP and NDP requests for a VIP on this interface.
#[inline(always)]
pub(crate) fn should_answer(vip: *const VipEntry, now: Ticks) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    let (leader_links, flags) = unsafe { ((*vip).leader_links, (*vip).flags) };
    leader_links >> link_slot() & 1 != 0 && !VipEntry::is_paused(flags, now)
}

/// Returns the outcome for an ARP or NDP request that this node does not answer. The request is normally dropped with
/// the outcome `suppressed`, but a flag of the VIP can require passing it to the kernel.
#[inline(always)]
pub(crate) fn unanswered(vip: *const VipEntry, suppressed: Outcome) -> u32 {
    // SAFETY: the pointer refers to a valid map value.
    let is_passed = unsafe { (*vip).flags } & VIP_PASS_REQUESTS != 0;
    (if is_passed { Outcome::NotOurs } else { suppressed }) as u32
}

/// Returned by [`check_conflict`] if there is an address conflict. Not the value of any outcome.
pub(crate) const CONFLICT: u32 = 64;

/// Checks for an address conflict when a host with another MAC address claims `addr` in an ARP or NDP packet.
///
/// There is a conflict if the address is a VIP that this node announces or is running duplicate address detection for.
/// The function then notifies the agent and returns [`CONFLICT`]. Otherwise, it returns the packet's outcome.
///
/// The notification is lost if the ring buffer is full, but the other host will repeat its claim.
#[inline(always)]
pub(crate) fn check_conflict(addr: Addr, mac: Mac) -> u32 {
    let Some((_, vip)) = find_vip_or_taken_ip(addr) else { return Outcome::NotOurs as u32 };
    // SAFETY: the pointer refers to a valid map value.
    let (leader_links, flags) = unsafe { ((*vip).leader_links, (*vip).flags) };
    let is_leader = leader_links >> link_slot() & 1 != 0;
    if !is_leader && flags & VIP_CONFLICT_CHECK == 0 {
        return Outcome::NotOurs as u32;
    }
    let Some(now) = now() else { return Outcome::Expired as u32 };
    if is_leader && may_take_over(mac, now) {
        // SAFETY: the pointer refers to a valid map value. If the agent has resumed, it rechecks the entry within a
        // second.
        unsafe { (*vip.cast_mut()).flags = VipEntry::yield_at(flags, now) };
    }
    if let Some(mut entry) = EVENTS.reserve::<Event>(0) {
        let kind = EventKind::ForeignClaim as u32;
        entry.write(Event { kind, link: link_slot(), addr, mac: mac.bytes(), _pad: 0 });
        entry.submit(0);
    }
    CONFLICT
}

/// Returns whether the sender of an ARP or NDP packet may take over a VIP that this node announces. The sender must be
/// a peer, and this node's agent must have stopped sending heartbeats.
///
/// Always returns false if the nodes have a shared authentication key. Peers then take over VIPs with signed messages;
/// see [`super::liveness`].
#[inline(always)]
fn may_take_over(mac: Mac, now: Ticks) -> bool {
    let Some(tables_header) = tables_header() else { return false };
    // SAFETY: the pointer refers to a valid map value.
    let (keys, agent_heartbeat) =
        unsafe { ((*tables_header).runtime.peer_keys, (*tables_header).runtime.agent_heartbeat) };
    // An agent that has never sent a heartbeat does not count as dead.
    keys == [[0, 0]; 2]
        && agent_heartbeat != 0
        && elapsed(now, (agent_heartbeat >> TICK_SHIFT) as Ticks) > AGENT_TIMEOUT
        && maybe_peer(tables_header, mac)
        && find_peer(mac).is_some()
}
