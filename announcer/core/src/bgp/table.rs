//! Combines the routes of all VIPs. A change of one VIP affects only its host route and the aggregates that contain it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use ipnet::IpNet;

use super::{
    med::{Proximity, Standing, med},
    routes::{VipRoutes, is_aggregate},
};
use crate::state::{Counted, RouteAttributes};

/// The attributes of each prefix that is advertised to one peer. The session's task shares the map, which is copied
/// only when it changes.
pub type Prefixes = Arc<BTreeMap<IpNet, RouteAttributes>>;

/// The routes to VIPs that this node advertises.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RouteTable {
    vips: BTreeMap<IpAddr, VipRoutes>,
    pub(crate) standing: Standing,
    /// The prefixes of each session that has any.
    sessions: BTreeMap<Arc<str>, Prefixes>,
    pub(super) host_link: Arc<BTreeSet<IpAddr>>,
    pub(super) lone_sessions: Counted<Arc<str>>,
}

impl RouteTable {
    /// Replaces the routes of some VIPs, and the node's `standing`, which affects all prefixes.
    pub(crate) fn update(&mut self, vips: impl IntoIterator<Item = (IpAddr, VipRoutes)>, standing: Standing) {
        let mut prefixes = BTreeSet::new();
        if standing != self.standing {
            self.standing = standing;
            prefixes.extend(self.sessions.values().flat_map(|prefixes| prefixes.keys()));
        }
        for (vip, new) in vips {
            let old = self.vips.remove(&vip).unwrap_or_default();
            if old != new {
                prefixes.extend(old.aggregates.iter().chain(&new.aggregates).copied().chain([vip.into()]));
                self.lone_sessions.replace(old.lone_sessions, new.lone_sessions.clone());
            }
            match (old.is_on_host_link, new.is_on_host_link) {
                (false, true) => _ = Arc::make_mut(&mut self.host_link).insert(vip),
                (true, false) => _ = Arc::make_mut(&mut self.host_link).remove(&vip),
                _ => {}
            }
            if new != VipRoutes::default() {
                self.vips.insert(vip, new);
            }
        }
        prefixes.into_iter().for_each(|prefix| self.update_prefix(prefix));
        self.sessions.retain(|_, prefixes| !prefixes.is_empty());
    }

    pub(super) fn prefixes(&self, session: &str) -> Prefixes {
        self.sessions.get(session).cloned().unwrap_or_default()
    }

    fn update_prefix(&mut self, prefix: IpNet) {
        let inside = self.vips.range(prefix.network()..=prefix.broadcast()).map(|(_, vip)| vip);
        let med = proximity(prefix, inside.clone()).map(|proximity| med(self.standing, proximity));
        let mut wanted = BTreeMap::<&Arc<str>, RouteAttributes>::new();
        for route in inside.flat_map(|vip| &vip.routes).filter(|route| route.prefix == prefix) {
            let attributes = wanted.entry(&route.session).or_default();
            attributes.add(&route.attributes);
            attributes.med = med.filter(|_| route.has_med);
        }
        for (session, prefixes) in &mut self.sessions {
            if !wanted.contains_key(session) && prefixes.contains_key(&prefix) {
                Arc::make_mut(prefixes).remove(&prefix);
            }
        }
        for (session, attributes) in wanted {
            let prefixes = self.sessions.entry(Arc::clone(session)).or_default();
            if prefixes.get(&prefix) != Some(&attributes) {
                Arc::make_mut(prefixes).insert(prefix, attributes);
            }
        }
    }
}

/// Returns this node's position relative to all Services `inside` a prefix, or `None` if its route must have no MED.
///
/// All nodes must agree on whether a route has a MED, because a missing one wins. The result therefore includes the
/// VIPs that this node does not advertise.
fn proximity<'v>(prefix: IpNet, inside: impl Iterator<Item = &'v VipRoutes> + Clone) -> Option<Proximity> {
    if inside.clone().any(|vip| vip.is_passthrough) {
        return None;
    }
    let mut proximity = inside.filter_map(|vip| vip.proximity).reduce(Proximity::merge)?;
    if is_aggregate(prefix) {
        proximity.has_local_endpoint = None;
    }
    Some(proximity)
}
