//! IP allocation from pools, DHCP and router advertisements, and address conflicts.

pub(super) mod address_conflicts;
pub(super) mod advertised_prefix;
pub(super) mod allocation;
pub(super) mod dhcp;
pub(super) mod pool_crd_deletion;
pub(super) mod shared_ips;
pub(super) mod unsatisfiable_requests;
