//! What describes a Service, and the rules that interpret it: its annotations, endpoints, source ranges, limits and
//! forwarding mode. [`Resolver`](super::Resolver) combines them for the planners.

pub mod admission;
pub mod endpoint_slices;
pub mod foreign;
pub(super) mod forwarding_mode;
pub(super) mod handshakes;
pub mod limits;
pub mod lost_endpoints;
pub mod overwrites;
pub(super) mod port_ranges;
pub(super) mod readiness;
pub(super) mod resolver;
pub(super) mod service_endpoints;
pub mod service_versions;
pub(super) mod services;
pub(super) mod sharing;
pub(super) mod source_filter;
pub mod source_ranges;
pub mod whole_ip;
