//! One node's agent without I/O. The [`driver`] runs the decisions of `announcer-core` and the map sync; the peer
//! protocol, the failure detector and the announcement schedule run alongside it.
//!
//! All are deterministic: time, frames and random seeds are arguments. The `announcer` crate
//! connects them to sockets, clocks and BPF maps, and the simulator connects them to a model.

pub mod announcements;
pub mod attach_schedule;
pub mod driver;
pub mod encode;
pub mod map_sync;
pub mod peers;
pub mod recent_writes;
