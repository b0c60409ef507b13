//! Looks up the kernel's route to each peer, and the MAC address of its next hop.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::state::{PeerRoute, event::LinkTable};
use rtnetlink::Handle;

use super::{
    read,
    select::{Neighbour, NetlinkSnapshot},
};

/// Returns [`LinkTable::peer_routes`], and makes the kernel resolve the next hops that it has no entry for.
///
/// A next hop keeps the MAC address that it has in `known` until it resolves to another, so that the outage of a peer or
/// a router changes no path.
pub(super) async fn look_up(
    handle: &Handle,
    destinations: BTreeSet<IpAddr>,
    snapshot: &NetlinkSnapshot,
    known: &LinkTable,
) -> BTreeMap<IpAddr, Option<PeerRoute>> {
    let neighbours: BTreeMap<_, _> = snapshot.neighbours.iter().map(|entry| ((entry.link, entry.ip), entry)).collect();
    let (mut routes, mut unresolved) = (BTreeMap::new(), BTreeSet::new());
    for destination in destinations {
        // The kernel reports an unreachable destination as an error.
        let found = read::route_to(handle, destination).await.ok().flatten();
        let route = found.and_then(|(index, next_hop)| {
            let link = snapshot.links.iter().find(|link| link.index == index)?;
            let before = known.peer_routes.get(&destination).and_then(Option::as_ref);
            let before = before.filter(|route| route.link == link.name && route.next_hop == next_hop);
            let entry = neighbours.get(&(index, next_hop));
            let mac = entry.and_then(|entry| entry.mac).or_else(|| before?.mac);
            // The datapath's packets do not refresh the entry of a gateway.
            let is_unresolved = mac.is_none() || next_hop != destination && !entry.is_some_and(|entry| entry.fresh);
            if is_unresolved && link.mac.is_some() {
                unresolved.insert((index, next_hop));
            }
            Some(PeerRoute { link: link.name.clone(), next_hop, mac })
        });
        routes.insert(destination, route);
    }
    for (link, ip) in unresolved {
        if let Err(error) = read::resolve(handle, link, ip).await {
            tracing::debug!(%ip, %error, "cannot resolve the next hop to a peer");
        }
    }
    routes
}

/// Whether `entry` has a new MAC address for the next hop to a peer.
pub(super) fn is_new_mac(known: &LinkTable, entry: &Neighbour) -> bool {
    entry.mac.is_some()
        && known.peer_routes.values().flatten().any(|route| route.next_hop == entry.ip && route.mac != entry.mac)
}
