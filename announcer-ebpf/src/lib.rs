//! The code that the kernel programs and the agent share: the keys and values of all maps, and pure functions on
//! packets and flows whose results must be identical on both sides. `no_std`, no allocation, tested on the host.
//!
//! Byte order: addresses, ports and MACs in maps are in network byte order, exactly as loaded from a packet, so the
//! datapath never swaps bytes. In Rust, a `u32` address is `u32::from_ne_bytes(octets)` and a `u16` port is
//! `u16::from_ne_bytes(bytes)`. Everything else (counts, indices, times) is in host byte order.

#![cfg_attr(not(test), no_std)]
#![deny(unsafe_code)]

pub mod abi;
#[cfg(feature = "bench")]
pub mod bench;
pub mod checksum;
pub mod conntrack;
pub mod handover;
pub mod hash;
pub mod liveness;
pub mod packet;
pub mod siphash;
pub mod steering;
