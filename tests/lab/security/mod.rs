//! Attacks by LAN hosts, pods and tenants.

pub(super) mod spoofing;
pub(super) mod tenant_isolation;
pub(super) mod tenant_limits;
