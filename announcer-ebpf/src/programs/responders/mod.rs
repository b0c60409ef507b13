//! Packets that the datapath answers itself.

pub(super) mod arp;
pub(super) mod bfd;
pub(super) mod liveness;
pub(super) mod ndp;
pub(super) mod no_service;
pub(super) mod reject;
