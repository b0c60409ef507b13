use super::Environment;

pub(super) const ENVIRONMENT: Environment = Environment {
    name: "plain veth",
    description: "Nodes are containers on a bridge, with default offloads and settings, as in kind, k3d and Talos in Docker",
    flags: &[],
    set_up: |_, _| Ok(Box::new(())),
};
