use super::{Addr, plain};

/// The values of [`Event::kind`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum EventKind {
    /// Address conflict: a host with another MAC address has claimed a VIP in an ARP or NDP packet. This node either
    /// announces that VIP or is running duplicate address detection for it.
    ForeignClaim = 1,
    /// The datapath has stopped announcing a VIP because a peer claimed it with a higher election term.
    Yielded = 2,
}

/// A notification from the datapath to the agent, sent through `EVENTS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Event {
    /// The [`EventKind`], as an integer.
    pub kind: u32,
    /// Index of the interface in [`super::TablesHeader::links`].
    pub link: u32,
    /// The VIP that the event concerns.
    pub addr: Addr,
    pub mac: [u8; 6],
    #[doc(hidden)]
    pub _pad: u16,
}
plain!(Event = 32);

/// Size of the `EVENTS` ring buffer in bytes.
pub const EVENTS_BYTES: u32 = 65_536;
