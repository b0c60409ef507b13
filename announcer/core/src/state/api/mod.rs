//! What the API server provides: the store of watched objects, and the objects that configure announcer, such as pools,
//! policies and BGP settings. Services and Nodes have their own groups.

pub(super) mod bgp;
pub(crate) mod bgp_peers;
pub(crate) mod bgp_selection;
pub(super) mod cilium;
pub(super) mod dhcp;
pub(super) mod objects;
pub(super) mod pool_selection;
pub(super) mod pools;
pub(super) mod unreadable;
pub(super) mod update;
