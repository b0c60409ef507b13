//! Rejects packets with TCP resets and ICMP errors. These are rate-limited per CPU, so that spoofed packets cannot use
//! the node as an amplifier.

use announcer_ebpf::{
    abi::{Outcome, POLICY_SILENT, Ticks, elapsed, ticks_of_ms},
    checksum::{complete, pseudo_header},
    packet::{
        Frame, ethernet,
        icmp::{self, Error},
        ip, ipv4, ipv6,
        transport::{self, ACK, FIN, RST, SYN},
    },
};
use aya_ebpf::macros::map;

use crate::{
    kernel::{self, AnyContext, Chunk, PerCpu, Scratch, global_function},
    programs::{
        counters::now,
        hook::Hook,
        lookup::{link, own_mac, tables},
        packet_context::PacketContext,
    },
    results::Next,
};

/// Each CPU's rate limiter: the start of the current one-second window in ticks, and the number of replies since then.
#[map]
static REJECT_BUDGET: PerCpu<[u32; 2]> = PerCpu::with_max_entries(1);

/// Buffer for the part of a packet whose checksum is being computed.
#[map]
static SCRATCH: Scratch<Chunk> = Scratch::new();
const SCRATCH_LEN: u32 = size_of::<Chunk>() as u32;

/// Maximum number of TCP resets and ICMP errors that each CPU sends per second.
const MAX_REPLIES_PER_SECOND: u32 = 1_000;

/// Counts one TCP reset or ICMP error against this CPU's rate limit, and returns whether the packet may be sent.
#[inline(always)]
fn take_reply_budget(now: Ticks) -> bool {
    let Some(budget) = REJECT_BUDGET.get(0) else { return false };
    let [mut since, mut sent] = budget.get();
    if elapsed(now, since) >= ticks_of_ms(1_000) {
        (since, sent) = (now, 0);
    }
    budget.set([since, sent + 1]);
    sent < MAX_REPLIES_PER_SECOND
}

global_function!(
    /// Rejects a packet for which there is no Service or no endpoint.
    pub(crate) fn reject<H: Hook>(hook: H, packet: &mut PacketContext) -> Next {
        let Some(tables) = tables() else { return Outcome::Expired.into() };
        let silent = tables.runtime().policy & POLICY_SILENT != 0;
        // Never answer an ICMP error or a reset with another (RFC 1122 3.2.2, RFC 9293 3.5.2), nor a packet whose
        // source is not a single host.
        let may_answer = !packet.is_error()
            && packet.fragment != ip::LATER_FRAGMENT
            && packet.tcp_flags & RST == 0
            && packet.flow.client.is_unicast();
        if silent || !may_answer {
            return packet.outcome.into();
        }
        if packet.flow.protocol == ip::TCP {
            let Some(now) = now() else { return Outcome::Expired.into() };
            if !take_reply_budget(now) {
                return Outcome::DropRejectLimit.into();
            }
            return if write_reset(hook, packet) {
                Outcome::RejectedReset.into()
            } else {
                Outcome::DropMalformed.into()
            };
        }
        let error = Error::unreachable(packet.is_v6, packet.flow.protocol == ip::UDP);
        packet.set_icmp_error(error, Outcome::RejectedUnreachable)
    }
);

/// Rewrites a TCP segment in place into the RST that rejects it (RFC 9293 3.10.7.1).
#[inline(always)]
fn write_reset<H: Hook>(hook: H, packet: &PacketContext) -> bool {
    let v6 = packet.is_v6;
    let header = packet.ip_min_len();
    let frame = hook.frame();
    if !frame.has(ethernet::LEN + ipv6::LEN) && v6 || !frame.has(ethernet::LEN + ipv4::MIN_LEN + transport::TCP_LEN) {
        return false;
    }
    let ip = frame.part(ethernet::LEN);
    let l4 = ip.part_at(packet.l4_offset as usize);
    if !l4.has(transport::TCP_LEN) {
        return false;
    }
    let (seq, ack) = (l4.load(transport::SEQUENCE), l4.load(transport::ACKNOWLEDGEMENT));
    let data_offset = u32::from(l4.load(transport::DATA_OFFSET) >> 4) * 4;
    let (seq, ack, flags) = if packet.tcp_flags & ACK != 0 {
        (ack, 0, RST)
    } else {
        let mut len = packet.frame_len.wrapping_sub(ethernet::LEN as u32 + u32::from(packet.l4_offset) + data_offset);
        len += u32::from(packet.tcp_flags & SYN != 0) + u32::from(packet.tcp_flags & FIN != 0);
        (0, u32::from_be(seq).wrapping_add(len).to_be(), RST | ACK)
    };
    // The answer has no IP options or extensions, so the TCP header may move.
    let l4 = ip.part_at(header);
    if !l4.has(transport::TCP_LEN) {
        return false;
    }
    // The answer may be padded: clear the client's data there.
    if l4.has(transport::TCP_LEN + 6) {
        l4.write(transport::TCP_LEN, 0_u32);
        l4.write(transport::TCP_LEN + 4, 0_u16);
    }
    let ports = transport::ports(packet.flow.port, packet.flow.client_port);
    l4.store(transport::PORTS, ports);
    l4.store(transport::SEQUENCE, seq);
    l4.store(transport::ACKNOWLEDGEMENT, ack);
    let offset_and_flags = u32::from_ne_bytes([5 << 4, flags, 0, 0]);
    l4.write(transport::DATA_OFFSET.offset, offset_and_flags);
    let pseudo = pseudo_header(packet.flow.vip, packet.flow.client, ip::TCP, transport::TCP_LEN as u32);
    let sum = u64::from(pseudo) + u64::from(ports) + u64::from(seq) + u64::from(ack) + u64::from(offset_and_flags);
    // The urgent pointer is 0.
    l4.write(transport::TCP_CHECKSUM.offset, u32::from(complete(sum)));
    if !write_headers(hook, packet, ip::TCP, transport::TCP_LEN as u32) {
        return false;
    }
    let is_trimmed = hook.resize(MIN_FRAME_LEN.max((ethernet::LEN + header + transport::TCP_LEN) as u32));
    is_trimmed || may_keep_length(hook)
}

/// Returns whether a reply may be sent although its frame could not be trimmed.
///
/// On a veth pair, a packet from a tunnel still has `skb->encapsulation`, and tc cannot trim such a packet
/// (`__bpf_skb_change_tail` in net/core/filter.c). The rest of the frame then becomes padding, which the receiver
/// discards. A coalesced packet would be segmented instead.
#[inline(always)]
fn may_keep_length<H: Hook>(hook: H) -> bool {
    H::TC && !hook.is_gro_packet()
}

/// Minimum length of an Ethernet frame, without the frame check sequence.
const MIN_FRAME_LEN: u32 = 60;

/// Writes the Ethernet and IP headers of a reply from the VIP to the client, without IP options or extension headers.
/// `len` is the IP payload length in bytes.
#[inline(always)]
fn write_headers<H: Hook>(hook: H, packet: &PacketContext, protocol: u8, len: u32) -> bool {
    let frame = hook.frame();
    let Some(tables) = tables() else { return false };
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return false;
    }
    ethernet::set_addresses(frame, ethernet::source(frame), own_mac(link(tables)));
    let ip = frame.part(ethernet::LEN);
    if packet.is_v6 {
        if !frame.has(ethernet::LEN + ipv6::LEN) {
            return false;
        }
        ipv6::write(ip, packet.flow.vip, packet.flow.client, protocol, len);
    } else {
        ipv4::write(ip, packet.flow.vip.as_v4(), packet.flow.client.as_v4(), (ip::DEFAULT_TTL, protocol), len);
    }
    true
}

/// Returns the maximum length of an ICMP error, including its IP header: RFC 1812 4.3.2.3, RFC 4443 2.4.
const fn max_icmp_error_len(v6: bool) -> u32 {
    if v6 { 1_280 } else { 576 }
}

global_function!(
    /// Rewrites a packet into the ICMP error that is recorded in `packet`, quoting as much of the original as is
    /// allowed.
    pub(crate) fn icmp_error<H: Hook>(hook: H, packet: &PacketContext) -> Outcome {
        let Some(now) = now() else { return Outcome::Expired };
        if !take_reply_budget(now) {
            return Outcome::DropRejectLimit;
        }
        let v6 = packet.is_v6;
        let header = packet.ip_min_len() as u32;
        let room = header + icmp::LEN as u32;
        let total = packet.frame_len - ethernet::LEN as u32;
        // Round down to whole words, which can be summed without padding.
        let mut quote = total.min(max_icmp_error_len(v6) - room) & !3;
        // The IP header can claim more bytes than have arrived. Such a frame must not grow into a large error.
        if hook.len() < ethernet::LEN as u32 + quote {
            return Outcome::DropMalformed;
        }
        let is_trimmed = hook.resize(ethernet::LEN as u32 + quote);
        if !is_trimmed && !may_keep_length(hook) {
            return Outcome::DropMalformed;
        }
        // With additional headers, a large frame could exceed the MTU. A shorter quote is moved within the frame
        // instead.
        let is_in_place = !is_trimmed && total >= room + SCRATCH_LEN;
        if is_in_place {
            quote = SCRATCH_LEN;
        }
        let Some(sum) = sum_packet(hook, quote) else { return Outcome::DropMalformed };
        // Two calls with constants, see `encapsulation::encapsulate_in_ip`.
        let has_room = if is_in_place {
            move_quote(hook, room)
        } else if v6 {
            hook.adjust_room((ipv6::LEN + icmp::LEN) as i32, true)
        } else {
            hook.adjust_room((ipv4::MIN_LEN + icmp::LEN) as i32, false)
        };
        let frame = hook.frame();
        if !has_room || !frame.has(ethernet::LEN + ipv4::MIN_LEN + icmp::LEN) {
            return Outcome::DropMalformed;
        }
        let message = frame.part(ethernet::LEN).part_at(header as usize);
        if !message.has(icmp::LEN) {
            return Outcome::DropMalformed;
        }
        let len = icmp::LEN as u32 + quote;
        let mut sum = u64::from(sum) + u64::from(packet.icmp_error.type_and_code) + u64::from(packet.icmp_error.rest);
        if v6 {
            sum += u64::from(pseudo_header(packet.flow.vip, packet.flow.client, ip::ICMPV6, len));
        }
        message.store(icmp::TYPE_AND_CODE, packet.icmp_error.type_and_code);
        message.store(icmp::CHECKSUM, complete(sum));
        message.store(icmp::REST, packet.icmp_error.rest);
        if !write_headers(hook, packet, ip::icmp(v6), len) {
            return Outcome::DropMalformed;
        }
        packet.outcome
    }
);

/// Moves the first [`SCRATCH_LEN`] bytes of the IP packet towards its end by `distance` bytes. Returns false on
/// failure, and always in XDP.
#[inline(always)]
fn move_quote<H: Hook>(hook: H, distance: u32) -> bool {
    const START: u32 = ethernet::LEN as u32;
    let AnyContext::Skb(skb) = hook.into_any() else { return false };
    let Some(mut scratch) = SCRATCH.borrow() else { return false };
    hook.load_bytes(START, &mut scratch, SCRATCH_LEN) && skb.store_bytes(START + distance, &*scratch, 0)
}

/// Returns the one's-complement sum of the first `len` bytes of the IP packet. `len` must be a multiple of 4.
#[inline(always)]
fn sum_packet<H: Hook>(hook: H, len: u32) -> Option<u32> {
    let mut scratch = SCRATCH.borrow()?;
    let mut sum = 0;
    let (mut offset, mut left) = (ethernet::LEN as u32, len);
    for _ in 0..3 {
        if left == 0 {
            break;
        }
        let chunk = left.min(SCRATCH_LEN);
        if !hook.load_bytes(offset, &mut scratch, chunk) {
            return None;
        }
        sum = kernel::add_to_sum(sum, &scratch, chunk);
        offset += chunk;
        left -= chunk;
    }
    Some(sum)
}
