//! Configuration, upgrades and uninstallation, and the agents' use of a node's resources.

pub(super) mod configuration_errors;
pub(super) mod drain_and_uninstall;
pub(super) mod footprint;
pub(super) mod full_disk;
pub(super) mod other_kernels;
pub(super) mod upgrade;
pub(super) mod user_docs;
