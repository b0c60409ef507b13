//! VIPs leased from the LAN's DHCP server.

use std::net::Ipv4Addr;

use super::Mac;

/// A DHCP lease. It is stored as JSON in the VIP Lease's `announcer.dev/dhcp` annotation, so that a new allocator can
/// renew it.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DhcpLease {
    pub client: DhcpClientId,
    pub server: Ipv4Addr,
    /// Expiry time in Unix seconds.
    pub expires_at: i64,
}

/// The identity with which the IP allocator requests a lease from the DHCP server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DhcpClientId {
    /// The client hardware address (`chaddr`). It is synthetic and does not belong to any interface.
    pub mac: Mac,
    /// The host name sent to the DHCP server, which may register it in DNS.
    pub host: String,
    /// The name of the pool that enables DHCP.
    pub pool: String,
}

/// The result of requesting an address for one DHCP client identity: the current lease, an error, or both.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DhcpAnswer {
    pub lease: Option<(Ipv4Addr, DhcpLease)>,
    /// The current DHCP error and its remedy, if any. An error does not invalidate an existing lease.
    pub problem: Option<String>,
}
