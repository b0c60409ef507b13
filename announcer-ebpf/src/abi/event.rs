use super::{Addr, plain};

/// The values of [`Event::kind`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum EventKind {
    /// Another MAC claims, by ARP or NDP, a VIP that this node leads or probes for.
    ForeignClaim = 1,
    /// The datapath has yielded a VIP to a peer with a higher claim.
    Yielded = 2,
}

/// A notification from the datapath to the agent, sent through `EVENTS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Event {
    /// [`EventKind`].
    pub kind: u32,
    /// Interface slot.
    pub link: u32,
    /// The VIP.
    pub addr: Addr,
    pub mac: [u8; 6],
    #[doc(hidden)]
    pub _pad: u16,
}
plain!(Event = 32);

/// Size of the `EVENTS` ring buffer in bytes.
pub const EVENTS_BYTES: u32 = 65_536;
