//! Distinguishes a Service that is starting, or was scaled to zero, from one that lost its endpoints with a node.

use super::settings::is_silenced;
use crate::{
    names,
    problem::ProblemKind,
    state::{ClusterState, Moment, NamedService, ObjectName, Resolver, Service, lost_endpoints::is_out_of_service},
};

/// How long the first pods of a new Service may take to become ready.
const STARTUP_TIMEOUT_SECS: u64 = 300;

/// The reasons of an `Unreachable` condition that blame a node.
const NODE_FAULTS: &[ProblemKind] =
    &[ProblemKind::EndpointsLost, ProblemKind::NodeDown, ProblemKind::NodeInMaintenance];

/// Why a Service has no endpoints to check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Absence {
    /// See [`Verdict::Idle`](super::Verdict::Idle).
    Idle,
    /// The endpoints were lost with a node. The message gives the cause and the remedy.
    Lost(String),
}

impl Absence {
    /// Returns `None` if the Service has endpoints that should be ready, or needs none.
    pub(super) fn of(
        state: &ClusterState,
        NamedService { name, service }: NamedService<'_>,
        now: Moment,
    ) -> Option<Self> {
        if service.is_cilium_proxy() {
            return None;
        }
        if state.objects.endpoint_addresses(name).next().is_some() {
            return is_starting_or_stopping(state, name, service, now).then_some(Self::Idle);
        }
        if is_silenced(state, name) {
            return Some(Self::Idle);
        }
        let reported = || state.allocator_report()?.lost_endpoints.node_of(name);
        let node = match state.lost_endpoints.node_of(name).or_else(reported) {
            Some(node) => format!("node {node}"),
            None if is_loss_recorded(state, service, now) => "a node".to_owned(),
            None => return Some(Self::Idle),
        };
        Some(Self::Lost(format!(
            "Service lost its last endpoints when {node} failed or was drained; restore or uncordon the node, or see \
             why no pod replaces them with `kubectl -n {} describe pods`; if it is scaled to zero, annotate it with \
             {}=disabled",
            name.namespace,
            names::TRAFFIC_CHECK_ANNOTATION
        )))
    }
}

/// Whether the Service exists and is [idle](super::Verdict::Idle).
#[must_use]
pub fn is_idle(state: &ClusterState, name: &ObjectName, now: Moment) -> bool {
    state.objects.named_service(name).and_then(|named| Absence::of(state, named, now)) == Some(Absence::Idle)
}

/// Whether each of the Service's pods is terminating, or is not ready yet because the Service is new.
///
/// The pods of a failed or drained node have the same conditions, so all nodes of the pods must be in service.
fn is_starting_or_stopping(state: &ClusterState, name: &ObjectName, service: &Service, now: Moment) -> bool {
    // A clock that is far behind must not keep every Service new.
    let is_new = state.unix_time.is_some_and(|time| time.abs_diff(service.created) < STARTUP_TIMEOUT_SECS);
    let pods = Resolver::new(state).endpoints(name);
    let mut nodes = pods.iter().filter_map(|pod| pod.node);
    !pods.is_empty()
        && pods.iter().all(|pod| pod.is_terminating() || is_new && !pod.is_ready())
        && !nodes.any(|node| is_out_of_service(&state.objects, &state.membership, node, now))
}

/// Whether the Service's condition records a loss that this process has not observed.
///
/// Agents write that condition, so they rely on it only while a node is out of service. It would otherwise never end.
fn is_loss_recorded(state: &ClusterState, service: &Service, now: Moment) -> bool {
    let is_out = |node: &String| is_out_of_service(&state.objects, &state.membership, node, now);
    let unreachable = service.condition(names::CONDITION_UNREACHABLE);
    unreachable.is_some_and(|one| NODE_FAULTS.iter().any(|kind| one.reason == <&str>::from(kind)))
        && (state.node_name.is_empty() || state.objects.nodes.keys().any(is_out))
}
