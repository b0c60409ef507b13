//! The XDP hook, in native or generic mode.

use announcer_ebpf::{
    abi::{Addr, FlowKey, Outcome, OutcomeSet},
    checksum::update16,
    packet::{
        Field, Frame, ethernet, ip,
        transport::{self, Target},
    },
};
use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS, XDP_TX};

use super::{hook::Hook, packet_context::PacketContext};
use crate::kernel::{Context, Xdp};

impl Hook for Xdp {
    const TC: bool = false;

    #[inline(always)]
    fn adjust_room(self, bytes: i32, _v6: bool) -> bool {
        if bytes > 0 {
            if !self.adjust_head(-bytes) {
                return false;
            }
            let frame = self.frame();
            let old = frame.part_at(bytes as usize);
            if !frame.has(ethernet::LEN) || !old.has(ethernet::LEN) {
                return false;
            }
            ethernet::copy(old, frame);
            return true;
        }
        let frame = self.frame();
        let new = frame.part_at(-bytes as usize);
        if !frame.has(ethernet::LEN) || !new.has(ethernet::LEN) {
            return false;
        }
        ethernet::copy(frame, new);
        self.adjust_head(-bytes)
    }

    #[inline(always)]
    fn resize(self, len: u32) -> bool {
        let len_now = self.len();
        len_now == len || self.adjust_tail(len.wrapping_sub(len_now) as i32)
    }

    #[inline(always)]
    fn rewrite_target(self, packet: &PacketContext, to: Target) -> bool {
        let frame = self.frame();
        let v6 = packet.is_v6;
        if !frame.has(ethernet::LEN + packet.ip_min_len()) {
            return false;
        }
        let ip = frame.part(ethernet::LEN);
        let l4 = ip.part_at(packet.l4_offset as usize);
        if packet.flow.protocol == ip::TCP {
            if !l4.has(transport::TCP_LEN) {
                return false;
            }
            transport::rewrite_target(ip, l4, v6, ip::TCP, to);
        } else {
            if !l4.has(transport::UDP_LEN) {
                return false;
            }
            transport::rewrite_target(ip, l4, v6, ip::UDP, to);
        }
        true
    }

    #[inline(always)]
    fn rewrite_plain_target<const V6: bool>(self, flow: &FlowKey, to: Target) -> bool {
        let l4_offset = ethernet::LEN + ip::min_len(V6);
        let frame = self.frame();
        if !frame.has(l4_offset + transport::TCP_LEN) {
            return false;
        }
        let (ip, l4) = (frame.part(ethernet::LEN), frame.part(l4_offset));
        if flow.protocol == ip::TCP {
            transport::rewrite_target(ip, l4, V6, ip::TCP, to);
        } else {
            transport::rewrite_target(ip, l4, V6, ip::UDP, to);
        }
        true
    }

    #[inline(always)]
    fn rewrite_destination(self, packet: &PacketContext, to: Addr) -> bool {
        let frame = self.frame();
        if !frame.has(ethernet::LEN + packet.ip_min_len()) {
            return false;
        }
        transport::set_destination(frame.part(ethernet::LEN), packet.is_v6, to);
        true
    }

    #[inline(always)]
    fn rewrite_tcp_word(self, packet: &PacketContext, word: Field<u16>, old: u16, new: u16) -> bool {
        let l4 = self.frame().part(ethernet::LEN).part_at(packet.l4_offset as usize);
        if !l4.has(transport::TCP_LEN) || !l4.has(word.offset + 2) {
            return false;
        }
        l4.store(word, new);
        l4.store(transport::TCP_CHECKSUM, update16(l4.load(transport::TCP_CHECKSUM), old, new));
        true
    }

    #[inline(always)]
    fn is_gro_packet(self) -> bool {
        false
    }

    #[inline(always)]
    fn big_tcp_len(self) -> u32 {
        0
    }

    #[inline(always)]
    fn set_packet_type(self) -> bool {
        true
    }

    #[inline(always)]
    fn runs_after_xdp(self) -> bool {
        false
    }

    #[inline(always)]
    fn has_counted(self, _: Outcome) -> bool {
        false
    }

    #[inline(always)]
    fn into_action(self, outcome: Outcome, _restored: bool) -> i32 {
        let action = if OutcomeSet::TRANSMITS.contains(outcome) {
            XDP_TX
        } else if OutcomeSet::DROPS.contains(outcome) {
            XDP_DROP
        } else {
            XDP_PASS
        };
        action as i32
    }
}
