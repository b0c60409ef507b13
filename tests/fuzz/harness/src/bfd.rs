//! The datapath's BFD responder. The input is the payload of a UDP datagram.

use announcer_ebpf::packet::bfd;

use crate::{Target, packets::buffer::Buffer};

pub const TARGET: Target = Target { name: "bfd", run, seeds };

const POLL: u8 = 0x20;
const FINAL: u8 = 0x10;
const INIT: u8 = 2;
const UP: u8 = 3;

/// Checks the reply against RFC 5880 sections 6.8.6 and 6.8.7.
fn run(input: &[u8]) -> bool {
    let Some(request) = input.first_chunk::<{ bfd::LEN }>() else { return false };
    let mut reply = *request;
    if !bfd::answer(Buffer::new(&mut reply)) {
        assert_eq!(reply, *request, "a packet for another BFD daemon was modified");
        return false;
    }
    assert!(request[0] >> 5 == 1 && request[2] != 0 && request[4..8] != [0; 4], "an invalid packet was answered");
    assert_eq!((reply[0] >> 5, usize::from(reply[3])), (1, bfd::LEN));
    assert_eq!(reply[8..12], request[4..8], "Your Discriminator");
    assert_eq!((reply[1] & POLL, reply[1] & FINAL != 0), (0, request[1] & POLL != 0));
    assert_eq!(reply[1] >> 6 == UP, request[1] >> 6 >= INIT, "the session is Up only after a three-way handshake");
    true
}

fn seeds() -> Vec<Vec<u8>> {
    let packet = |flags: u8| [[0x20, flags, 3, 24], [0, 0, 0, 7], [0; 4], [0, 1, 0, 0], [0, 1, 0, 0], [0; 4]].concat();
    vec![packet(1 << 6), packet(UP << 6 | POLL)]
}
