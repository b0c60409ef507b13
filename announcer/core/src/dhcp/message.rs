//! The fields of DHCP messages that the client uses.

use std::net::Ipv4Addr;

use crate::state::{DhcpClientId, Mac};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageKind {
    Discover,
    Request,
    Decline,
    Release,
}

/// A DHCP message that the client sends. The server replies by broadcast.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpMessage {
    pub kind: MessageKind,
    pub transaction: u32,
    pub client: DhcpClientId,
    pub interface: Option<String>,
    /// The address being requested, declined or released.
    pub address: Option<Ipv4Addr>,
    pub server: Option<Ipv4Addr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyKind {
    Offer,
    Ack,
    Nak,
}

/// A reply from a DHCP server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpReply {
    pub kind: ReplyKind,
    pub transaction: u32,
    pub mac: Mac,
    pub address: Ipv4Addr,
    pub server: Ipv4Addr,
    /// Lease time in seconds; `u32::MAX` means infinite.
    pub lease: u32,
    /// Renewal time (T1) in seconds, if the server sent one.
    pub renew: Option<u32>,
}
