//! The commands of `announcer` and `kubectl announcer`, except `explain` and `migrate`.

pub(super) mod monitor;
pub(super) mod plugin_cleanup;
pub(super) mod plugin_connectivity;
pub(super) mod plugin_live;
pub(super) mod plugin_views;
pub(super) mod pools;
pub(super) mod status;
pub(super) mod top;
