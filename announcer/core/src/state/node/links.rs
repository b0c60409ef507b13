//! This node's network interfaces.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;

use crate::state::Family;

/// A MAC address, formatted as `02:00:00:00:00:01`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Mac(pub [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::str::FromStr for Mac {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes: Vec<u8> = text
            .split(':')
            .map(|part| if part.len() == 2 { u8::from_str_radix(part, 16).ok() } else { None })
            .collect::<Option<_>>()
            .ok_or_else(|| format!("{text:?} is not a MAC address"))?;
        bytes.try_into().map(Self).map_err(|_| format!("{text:?} is not a MAC address"))
    }
}

impl serde::Serialize for Mac {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for Mac {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <String as serde::Deserialize>::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// One next hop of a default route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefaultHop {
    pub family: Family,
    /// The name of the outgoing interface.
    pub link: String,
    /// `None` for a route without a gateway, as on a point-to-point interface.
    pub gateway: Option<IpAddr>,
}

/// A local network interface.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Link {
    pub name: String,
    pub index: u32,
    pub mac: Mac,
    pub mtu: u32,
    /// Whether the interface is administratively up and has carrier.
    pub up: bool,
    /// The interface's IPv4 and IPv6 addresses, including link-local ones. Tentative, deprecated and temporary IPv6
    /// addresses are omitted.
    pub addresses: Vec<IpNet>,
    /// Default gateways on this interface, the preferred one first, each with its route's address family. An IPv4 route
    /// may have an IPv6 next hop (RFC 5549).
    pub gateways: Vec<(Family, IpAddr)>,
    /// How the datapath is attached. `None` if it is not attached.
    pub attached: Option<AttachMode>,
}

impl Link {
    /// Returns the preferred default gateway for `family`.
    #[must_use]
    pub fn gateway(&self, family: Family) -> Option<IpAddr> {
        self.gateways.iter().find(|(of, _)| *of == family).map(|(_, ip)| *ip)
    }
}

/// The hook at which the datapath receives frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum AttachMode {
    /// Native (driver) XDP, for single-buffer frames only.
    Native,
    /// Native (driver) XDP with multi-buffer support.
    NativeFrags,
    /// Generic XDP, for drivers without native XDP support.
    Generic,
    /// tc ingress, as a tcx link at the head of the chain.
    Tcx,
    /// tc ingress, as a filter on a clsact qdisc.
    Clsact,
}

impl AttachMode {
    #[must_use]
    pub fn is_xdp(self) -> bool {
        matches!(self, Self::Native | Self::NativeFrags | Self::Generic)
    }

    /// Returns the mode's name as used in the CLI and in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl Link {
    /// Returns the interface's first IPv4 address, at which peers reach this node.
    #[must_use]
    pub fn ipv4(&self) -> Option<Ipv4Addr> {
        self.addresses.iter().find_map(|net| match net {
            IpNet::V4(net) => Some(net.addr()),
            IpNet::V6(_) => None,
        })
    }

    /// Returns the link-local IPv6 address, or `None` if IPv6 is disabled or duplicate address detection is still
    /// running.
    #[must_use]
    pub fn link_local(&self) -> Option<Ipv6Addr> {
        self.addresses.iter().find_map(|net| match net {
            IpNet::V6(net) if net.addr().is_unicast_link_local() => Some(net.addr()),
            _ => None,
        })
    }
}
