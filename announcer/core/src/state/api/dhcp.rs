//! VIPs leased from the LAN's DHCP server.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use crate::state::Mac;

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

/// A pool's restrictions on DHCP replies. DHCP is not authenticated, so any host on the LAN can send a reply.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AllowedLeases {
    /// The allowed server identifiers (option 54). If empty, all servers are allowed.
    pub servers: Vec<Ipv4Addr>,
    /// The ranges that must contain a leased address. If empty, the interface's subnets apply.
    pub ranges: Vec<Ipv4Net>,
}

/// Why the DHCP client ignores a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnacceptableReply {
    #[error("DHCP server {0} is not listed in the pool's spec.dhcp.servers; add it if the server is legitimate")]
    Server(Ipv4Addr),
    #[error("DHCP server {server} offered {address}, which is not a unicast host address; check that server")]
    NotUnicast { server: Ipv4Addr, address: Ipv4Addr },
    #[error(
        "DHCP server {server} offered {address}, which is outside the interface's subnets; if the server is \
         legitimate, list its range in the pool's spec.dhcp.ranges"
    )]
    OutsideSubnets { server: Ipv4Addr, address: Ipv4Addr },
    #[error(
        "DHCP server {server} offered {address}, which is outside the pool's spec.dhcp.ranges; if the server is \
         legitimate, add its range"
    )]
    OutsideRanges { server: Ipv4Addr, address: Ipv4Addr },
    #[error(
        "the DHCP server offered {0} instead of the requested address; add a reservation on the server, or remove \
         the address request from the Service"
    )]
    NotRequested(Ipv4Addr),
    #[error("the DHCP server offered {0}, which is in use by another host; remove the address from that host")]
    Declined(Ipv4Addr),
}

impl AllowedLeases {
    /// Checks a lease of `address` from `server`, on an interface that has the addresses `on_link`.
    ///
    /// # Errors
    /// Fails if the server is not allowed, or the address is not a host address in the allowed ranges. If the pool has
    /// no ranges and the interface has no subnet, every unicast address passes.
    pub fn check(&self, server: Ipv4Addr, address: Ipv4Addr, on_link: &[Ipv4Net]) -> Result<(), UnacceptableReply> {
        // A /32 or a link-local address does not indicate which addresses the LAN uses.
        let subnets = || on_link.iter().filter(|net| net.prefix_len() < 32 && !net.addr().is_link_local());
        let is_edge = |net: &Ipv4Net| net.prefix_len() < 31 && [net.network(), net.broadcast()].contains(&address);
        if !self.servers.is_empty() && !self.servers.contains(&server) {
            Err(UnacceptableReply::Server(server))
        } else if matches!(address.octets()[0], 0 | 127 | 224..) || subnets().any(is_edge) {
            Err(UnacceptableReply::NotUnicast { server, address })
        } else if !self.ranges.is_empty() {
            let is_inside = self.ranges.iter().any(|range| range.contains(&address));
            is_inside.then_some(()).ok_or(UnacceptableReply::OutsideRanges { server, address })
        } else {
            let is_inside = subnets().next().is_none() || subnets().any(|net| net.contains(&address));
            is_inside.then_some(()).ok_or(UnacceptableReply::OutsideSubnets { server, address })
        }
    }
}
