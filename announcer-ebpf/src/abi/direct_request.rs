use super::{FILTER_ADDR_BITS, plain};

/// A Bloom filter of the clients that connect directly to a pod IP or node port, indexed by [`super::addr_bit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct DirectClients(pub [u64; (FILTER_ADDR_BITS / 64) as usize]);

plain!(DirectClients = FILTER_ADDR_BITS as usize / 8);

impl Default for DirectClients {
    fn default() -> Self {
        Self([0; _])
    }
}
