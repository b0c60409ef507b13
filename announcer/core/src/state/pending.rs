//! The work that the next reconcile has to do.

use std::{collections::BTreeSet, net::IpAddr};

use super::ObjectName;

/// The VIPs that must be planned again. Events *mark* them, and a reconcile takes them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pending {
    pub vips: BTreeSet<IpAddr>,
    /// The Services that have changed, or whose endpoints or VIPs have. Each stands for its VIPs, which are looked up
    /// once for the whole batch. A Service without a VIP matters too, because the datapath recognizes its pods.
    pub services: BTreeSet<ObjectName>,
}

impl Pending {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.vips.is_empty() && self.services.is_empty()
    }
}
