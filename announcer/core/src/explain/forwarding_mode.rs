//! Describes a Service's forwarding mode.

use std::net::IpAddr;

use super::{Check, CheckResult, Message, Path, Step};
use crate::state::{ClusterState, ObjectName, Resolver};

/// Describes the Service's forwarding mode.
pub(super) fn describe(state: &ClusterState, name: &ObjectName) -> Message {
    let modes = Resolver::new(state).port_modes(name);
    match modes.iter().flatten().next() {
        Some(why) if modes.contains(&None) => {
            cause!(PassthroughMode, "Some ports of {name} are in passthrough mode: {why}.")
        }
        Some(why) => cause!(PassthroughMode, "{name} is in passthrough mode: {why}."),
        None => {
            cause!(DsrMode, "{name} is in dsr mode, in which node firewall rules that match its IP have no effect.")
        }
    }
}

/// Reports that the client's connections cannot be listed. Returns `None` if the port is in dsr mode.
pub(super) fn untracked_client(state: &ClusterState, path: &Path, client: IpAddr) -> Option<Check> {
    let Path { vip, leader, service, .. } = path;
    let resolved = Resolver::new(state).resolve(service, state.objects.services.get(service)?, Some(*vip));
    let group = resolved.groups.iter().find(|group| group.ports.iter().any(|port| *port.spec == path.port))?;
    group.passthrough?;
    let text = cause!(
        ClientNotTracked,
        "announcer does not track connections in passthrough mode. To see those from {client} to {vip}, inspect the \
         conntrack table of the kernel or of Cilium on {leader}."
    );
    Some(Check::new(Step::Client, CheckResult::Unknown, text))
}
