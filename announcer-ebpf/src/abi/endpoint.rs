use super::{ANY_PORT, Addr, plain};

/// Maximum number of endpoints per node, chosen so that an endpoint index fits in a 16-bit Maglev table slot.
pub const MAX_ENDPOINTS: u32 = 65_536;

/// Endpoint flag: the pod is ready and accepts new flows.
pub const ENDPOINT_READY: u16 = 1 << 0;
/// Endpoint flag: the pod exists (ready or terminating) and keeps its existing flows. If this flag is clear, the
/// endpoint entry is free and all flows that refer to it are invalid.
pub const ENDPOINT_PRESENT: u16 = 1 << 1;
/// Mask of the endpoint flag bits in which the agent records which Service an endpoint entry belongs to. A pod has one
/// entry per Service. Of these bits, the datapath reads only [`ENDPOINT_EGRESS`].
pub const ENDPOINT_SERVICE: u16 = !(ENDPOINT_READY | ENDPOINT_PRESENT);
/// In an endpoint whose port is [`ANY_PORT`], the bit of [`ENDPOINT_SERVICE`] that is set if the pod has opened the
/// endpoint's flows.
pub const ENDPOINT_EGRESS: u16 = 1 << 2;

/// An entry in [`super::Tables::endpoints`]: a local pod's address and port for one Service.
///
/// After the entry has been written, only its flags change, until it is reused for another endpoint with a new
/// `generation`. The port, flags and generation share one 64-bit word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct EndpointEntry {
    /// The pod's address.
    pub addr: Addr,
    /// The target port in network byte order, or [`ANY_PORT`] if packets keep their port.
    pub port: u16,
    /// A bit set of `ENDPOINT_*` flags.
    pub flags: u16,
    /// Incremented when this entry is reused for another endpoint, which invalidates the previous endpoint's flows.
    pub generation: u32,
}
impl EndpointEntry {
    /// Returns the pod's port in a flow that uses `port` of the VIP. Both are in network byte order.
    #[inline(always)]
    #[must_use]
    pub const fn target_port(&self, port: u16) -> u16 {
        if self.port == ANY_PORT { port } else { self.port }
    }

    /// Returns whether the pod has opened this endpoint's flows.
    #[inline(always)]
    #[must_use]
    pub const fn is_egress(&self) -> bool {
        self.port == ANY_PORT && self.flags & ENDPOINT_EGRESS != 0
    }
}

plain!(EndpointEntry = 24);
