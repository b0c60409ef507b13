//! Finds the host-side interfaces of this node's pods.

use std::{collections::BTreeSet, io, net::IpAddr};

use rtnetlink::{
    packet_core::NLM_F_REQUEST,
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        route::{RouteAttribute, RouteMessage, RouteType},
    },
    sys::protocols::NETLINK_ROUTE,
};

use super::{ServedHere, netlink::Netlink};

/// Returns the indexes of the interfaces to which the local endpoints are directly connected: each pod's veth, or a
/// shared bridge.
pub(super) fn links(served: &ServedHere) -> io::Result<BTreeSet<u32>> {
    let netlink = Netlink::open(NETLINK_ROUTE)?;
    let mut links = BTreeSet::new();
    for endpoint in &served.endpoints {
        match netlink.request(vec![(NLM_F_REQUEST, RouteNetlinkMessage::GetRoute(route_request(*endpoint)))]) {
            Ok(answers) => links.extend(answers.iter().filter_map(link)),
            Err(error) if is_unreachable(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(links.difference(&served.uplinks).copied().collect())
}

/// Returns whether a route lookup error means that the endpoint has no route.
///
/// This happens if the pod was deleted, if this node does not support the address family, or if the route has the type
/// `unreachable`, `prohibit` or `blackhole`.
fn is_unreachable(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(
            libc::ENETUNREACH
                | libc::EHOSTUNREACH
                | libc::EACCES
                | libc::EINVAL
                | libc::EOPNOTSUPP
                | libc::EAFNOSUPPORT
        )
    )
}

fn route_request(ip: IpAddr) -> RouteMessage {
    let mut message = RouteMessage::default();
    (message.header.address_family, message.header.destination_prefix_length) = match ip {
        IpAddr::V4(_) => (AddressFamily::Inet, 32),
        IpAddr::V6(_) => (AddressFamily::Inet6, 128),
    };
    message.attributes.push(RouteAttribute::Destination(ip.into()));
    message
}

/// Returns the outgoing interface if `answer` is a directly connected unicast route, and `None` otherwise.
///
/// A host-network pod has a local route, so it yields `None`. It needs no tc program to mark its replies, because node
/// IPs are never masqueraded.
fn link(answer: &RouteNetlinkMessage) -> Option<u32> {
    let RouteNetlinkMessage::NewRoute(route) = answer else { return None };
    let is_next_hop =
        |attribute: &RouteAttribute| matches!(attribute, RouteAttribute::Gateway(_) | RouteAttribute::Via(_));
    if route.header.kind != RouteType::Unicast || route.attributes.iter().any(is_next_hop) {
        return None;
    }
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(kind: RouteType, attributes: Vec<RouteAttribute>) -> RouteNetlinkMessage {
        let mut message = RouteMessage::default();
        (message.header.kind, message.attributes) = (kind, attributes);
        RouteNetlinkMessage::NewRoute(message)
    }

    #[test]
    fn pod_interface_lookup_uses_only_directly_connected_routes() {
        let gateway = RouteAttribute::Gateway(IpAddr::from([10, 0, 0, 1]).into());
        let oif = RouteAttribute::Oif(7);
        assert_eq!(link(&route(RouteType::Unicast, vec![oif.clone()])), Some(7));
        assert_eq!(link(&route(RouteType::Unicast, vec![oif.clone(), gateway])), None);
        assert_eq!(link(&route(RouteType::Local, vec![oif])), None);
    }

    #[test]
    fn local_addresses_have_no_pod_interface() {
        let endpoints = ["127.0.0.1", "::1"].map(|ip| ip.parse().unwrap()).into();
        assert!(links(&ServedHere { endpoints, ..ServedHere::default() }).unwrap().is_empty());
    }
}
