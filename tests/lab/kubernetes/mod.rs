//! The manifests and CRDs against a real API server, and the agents while that server fails.

pub(super) mod api_connections;
pub(super) mod api_faults;
pub(super) mod control_plane;
pub(super) mod gitops;
pub(super) mod kustomizations;
pub(super) mod unparsable_objects;
