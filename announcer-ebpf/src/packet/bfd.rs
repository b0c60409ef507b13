//! A stateless responder for single-hop Bidirectional Forwarding Detection (RFC 5880, RFC 5881).
//!
//! Each control packet from a router is rewritten in place into the reply. This needs no timer and no session state,
//! and the session stays up as long as the datapath works.

use super::Frame;

/// The UDP port of single-hop BFD control packets.
pub const PORT: u16 = 3_784;
/// Length in bytes of a BFD control packet without authentication.
pub const LEN: usize = 24;
/// The required TTL of single-hop control packets, which proves that they were not routed (RFC 5881 section 5).
pub const TTL: u8 = 255;

/// The local discriminator. Packets for any other discriminator belong to another BFD daemon on this node.
const DISCRIMINATOR: u32 = u32::from_ne_bytes(*b"annc");

const VERSION: u8 = 1 << 5;
const POLL: u8 = 0x20;
const FINAL: u8 = 0x10;
/// The Control Plane Independent (C) bit: BFD keeps running when the agent stops.
const INDEPENDENT: u8 = 0x08;
const AUTHENTICATED: u8 = 0x04;
const MULTIPOINT: u8 = 0x01;

/// The BFD session state Down. The state is stored in the upper two bits of a control packet's second byte.
const DOWN: u8 = 1;
const INIT: u8 = 2;
const UP: u8 = 3;

/// Derives the local BFD session state from the state that the router reports. A router that has advanced from [`DOWN`]
/// to Init or Up has received this node's packets.
#[inline(always)]
const fn state_after(theirs: u8) -> u8 {
    match theirs {
        DOWN => INIT,
        INIT | UP => UP,
        _ => DOWN,
    }
}

/// Rewrites a BFD control packet into its reply. Returns false, leaving the packet unchanged, if the packet is invalid
/// or belongs to another session.
///
/// This node sends one reply for each packet that it receives, so the reply advertises the same transmit interval as
/// the router.
#[inline(always)]
#[must_use]
pub fn answer(packet: impl Frame) -> bool {
    let [version, flags, multiplier, len]: [u8; 4] = packet.read(0);
    let [theirs, ours, interval]: [u32; 3] = [packet.read(4), packet.read(8), packet.read(12)];
    if version & 0xE0 != VERSION
        || len as usize != LEN
        || flags & (AUTHENTICATED | MULTIPOINT) != 0
        || multiplier == 0
        || theirs == 0
        || (ours != 0 && ours != DISCRIMINATOR)
    {
        return false;
    }
    let is_final = if flags & POLL != 0 { FINAL } else { 0 };
    packet.write(0, [VERSION, state_after(flags >> 6) << 6 | is_final | INDEPENDENT, multiplier, len]);
    packet.write(4, DISCRIMINATOR);
    packet.write(8, theirs);
    packet.write(16, interval);
    // No echo packets.
    packet.write(20, 0_u32);
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packet::buffer::Buffer;

    fn answered(packet: &mut [u8; LEN]) -> bool {
        answer(Buffer::new(packet))
    }

    /// Returns a control packet from a router in `state`, with `ours` as Your Discriminator.
    fn control(state: u8, flags: u8, ours: u32) -> [u8; LEN] {
        let mut packet = [0; LEN];
        packet[..4].copy_from_slice(&[0x20, state << 6 | flags, 3, 24]);
        packet[4..8].copy_from_slice(&[0, 0, 0, 7]);
        packet[8..12].copy_from_slice(&ours.to_ne_bytes());
        packet[12..16].copy_from_slice(&100_000_u32.to_be_bytes());
        packet[16..20].copy_from_slice(&300_000_u32.to_be_bytes());
        packet
    }

    /// Simulates the router's state machine (RFC 5880 6.8.6) for three packet exchanges with the responder.
    #[test]
    fn bfd_session_comes_up_and_poll_is_answered_with_final_bit() {
        let mut state = DOWN;
        let mut seen = vec![state];
        for _ in 0..3 {
            let mut packet = control(state, 0, if state == DOWN { 0 } else { DISCRIMINATOR });
            assert!(answered(&mut packet));
            let ours = packet[1] >> 6;
            state = match (state, ours) {
                (DOWN, DOWN) => INIT,
                (DOWN, INIT) | (INIT, INIT | UP) | (UP, INIT | UP) => UP,
                other => panic!("{other:?}"),
            };
            seen.push(state);
        }
        assert_eq!(seen, [DOWN, UP, UP, UP]);
        let mut polled = control(UP, POLL, DISCRIMINATOR);
        assert!(answered(&mut polled));
        assert_eq!(polled[1], UP << 6 | FINAL | INDEPENDENT);
        assert_eq!((&polled[8..12], &polled[12..16]), (&[0, 0, 0, 7][..], &100_000_u32.to_be_bytes()[..]));
        let mut closed = control(0, 0, DISCRIMINATOR);
        assert!(answered(&mut closed));
        assert_eq!(closed[1] >> 6, DOWN, "the router is AdminDown");
    }

    #[test]
    fn bfd_responder_ignores_malformed_packets_and_other_sessions() {
        let broken = |at: usize, value: u8| {
            let mut packet = control(UP, 0, DISCRIMINATOR);
            packet[at] = value;
            packet
        };
        for mut packet in [control(UP, 0, 9), broken(0, 0), broken(2, 0), broken(3, 26), broken(7, 0), broken(1, 0xC4)]
        {
            let before = packet;
            assert!(!answered(&mut packet) && packet == before, "{packet:?}");
        }
    }
}
