//! The inputs that the plans of all VIPs share.

use std::{collections::BTreeSet, sync::Arc};

use crate::{election::Verdicts, state::ClusterState};

/// Everything that a VIP's plan depends on, apart from the VIP's own objects and timers. If any part changes, all VIPs
/// are planned again.
#[derive(Debug, Default)]
pub(super) struct Context {
    /// Nodes, interfaces, pools, policies, BGP objects and Cilium's settings. See [`ClusterState::configuration`].
    pub(super) configuration: ClusterState,
    /// The nodes' health. No VIP is resolved from it, so a failover resolves no Service.
    pub(super) verdicts: Arc<Verdicts>,
    /// The Suspect nodes whose Maglev tables may be missing. No VIP is resolved from them either.
    pub(super) unsynced: BTreeSet<String>,
}
