//! VIPs leased from the LAN's DHCP server.

use std::net::Ipv4Addr;

use super::Mac;

/// A DHCP lease. JSON in annotation `announcer.dev/dhcp` of the VIP's Lease, so that the next allocator renews it.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DhcpLease {
    pub client: DhcpClientId,
    pub server: Ipv4Addr,
    /// Expiry time in Unix seconds.
    pub expires_at: i64,
}

/// The client identity under which the allocator requests a lease.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DhcpClientId {
    /// The synthetic client hardware address (`chaddr`), which no interface has.
    pub mac: Mac,
    /// The host name, for the router's DNS.
    pub host: String,
    /// The name of the pool that enables DHCP.
    pub pool: String,
}

/// The current DHCP result for one client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DhcpAnswer {
    pub lease: Option<(Ipv4Addr, DhcpLease)>,
    /// The current problem and its remedy, if any. An existing lease remains valid.
    pub problem: Option<String>,
}
