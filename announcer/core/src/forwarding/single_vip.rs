//! Plans one VIP at a time, for reports about what the nodes forward.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use super::{Forwarding, Planner, addresses::reserved_addresses, backends::NodeRoles};
use crate::{
    election::Election,
    state::{ClusterState, Resolver},
};

#[derive(Debug)]
pub(crate) struct VipPlanner {
    roles: Arc<NodeRoles>,
    reserved: BTreeMap<IpAddr, String>,
}

impl VipPlanner {
    pub(crate) fn new(state: &ClusterState) -> Self {
        let roles = NodeRoles::new(Resolver::new(state));
        Self { roles: Arc::new(roles), reserved: reserved_addresses(state) }
    }

    /// Returns a plan with only `vip` and its Services, and without a leader. It is empty if the VIP is not served.
    /// `state` must be the one that was passed to [`Self::new`].
    pub(crate) fn plan(&self, state: &ClusterState, vip: IpAddr) -> Forwarding {
        let mut plan = Forwarding::default();
        if let Some(lease) = state.objects.served_vip_lease(vip) {
            let mut planner = Planner { roles: Arc::clone(&self.roles), ..Planner::default() };
            planner.add_vip(&mut plan, state, &Election::default(), &self.reserved, (vip, lease));
        }
        plan
    }
}
