//! Keeps the datapath attached to the interfaces that announcer uses, and to no others.

use std::collections::{BTreeMap, BTreeSet};

use announcer_core::{
    health::local::cilium_xdp,
    hook_selection::Constraints,
    problem::{ObjectKind, Problem, ProblemKind},
    state::{AttachMode, BgpPeerAddress, ClusterState, Link, Moment, prefixes::PrefixFilter},
};
use tracing::warn;

use super::{Action, Agent, Attachment, Platform};
use crate::attach_schedule;

/// The state of the datapath on each interface, by name.
#[derive(Debug, Default)]
pub(super) struct Interfaces(BTreeMap<String, Interface>);

#[derive(Debug, Default)]
struct Interface {
    /// The last successful attachment.
    attachment: Option<Attachment>,
    /// The error of the last attempt to attach or detach.
    error: Option<String>,
}

impl Interfaces {
    /// Attaches the datapath to interfaces where it is missing or its attach mode must change.
    pub(super) fn attach(&mut self, agent: &mut Agent<impl Platform>, now: Moment) {
        // The number of interfaces is limited, so the default interface comes first.
        let links: Vec<Link> = agent.state.host.links_by_preference().cloned().collect();
        for link in links {
            let constraints = constraints(&agent.state, &link, &agent.platform);
            match agent.platform.attach(&link, constraints, &mut agent.maps.sync) {
                Ok(None) => {}
                Ok(Some(attachment)) => {
                    set_attached(agent, &link.name, Some(attachment.mode), now);
                    self.0.insert(link.name, Interface { attachment: Some(attachment), error: None });
                }
                Err(error) => {
                    // This node can no longer announce VIPs on this interface.
                    if !agent.platform.is_in_place(&link.name) {
                        set_attached(agent, &link.name, None, now);
                    }
                    self.0.entry(link.name).or_default().error = Some(error);
                }
            }
        }
    }

    /// Detaches the datapath from interfaces that were removed or are no longer selected.
    pub(super) fn detach_unused(&mut self, agent: &mut Agent<impl Platform>) {
        let (state, maps, platform) = (&agent.state, &mut agent.maps.sync, &mut agent.platform);
        self.0.retain(|name, _| state.host.links.contains_key(name));
        for name in maps.registered_links().into_iter().filter(|name| !state.host.links.contains_key(name)) {
            // Replies of other VIPs may still leave through the interface, and must be translated without a gap.
            if let Some(link) = state.host.other_links.get(&name)
                && state.host.link_table.selectable.contains_key(&name)
            {
                platform.add_reply_link(link, maps);
            }
            if let Err(error) = platform.detach(&name, maps) {
                self.0.insert(name, Interface { attachment: None, error: Some(error) });
            }
        }
    }

    /// Reattaches the datapath where another process has detached it. If that fails, the next election moves the
    /// interface's VIPs to other nodes. Returns the interfaces that were restored.
    pub(super) fn repair(&mut self, agent: &mut Agent<impl Platform>, now: Moment) -> BTreeSet<String> {
        let served = agent.state.host.links.values().filter(|link| link.attached.is_some()).map(|link| &link.name);
        let mut detached: BTreeSet<String> = served.filter(|link| !agent.platform.is_in_place(link)).cloned().collect();
        if !detached.is_empty() {
            warn!(links = ?detached, "another process detached announcer's program or attached one ahead of it; reattaching");
        }
        // The periodic checks are too far apart to always fall into this node's time slot.
        if !detached.is_empty() || self.attachments().any(|attachment| attachment.is_waiting_for_time_slot) {
            self.attach(agent, now);
        }
        detached.retain(|link| agent.platform.is_in_place(link));
        detached
    }

    /// Whether Cilium's XDP program runs before the datapath on any interface.
    pub(super) fn is_cilium_first(&self) -> bool {
        self.attachments().any(|attachment| attachment.cilium_program.is_some())
    }

    fn attachments(&self) -> impl Iterator<Item = &Attachment> {
        self.0.values().filter_map(|interface| interface.attachment.as_ref())
    }

    pub(super) fn problems(&self, state: &ClusterState) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (name, interface) in &self.0 {
            if let Some(error) = &interface.error {
                problems.push(Problem::new(
                    ProblemKind::AttachFailed,
                    ObjectKind::Interface.named(name),
                    error.clone(),
                ));
            } else if let Some(Attachment { cilium_program: Some(program), .. }) = &interface.attachment
                && !state.objects.cilium.uses_dsr
            {
                problems.push(cilium_xdp(name, program));
            }
        }
        problems
    }
}

/// Records how the datapath is attached to a local interface. `None` means that it is not attached.
fn set_attached(agent: &mut Agent<impl Platform>, link: &str, mode: Option<AttachMode>, now: Moment) {
    if let Some(link) = agent.state.host.links.get_mut(link).filter(|link| link.attached != mode) {
        link.attached = mode;
        agent.reconcile_now(now);
    }
}

fn constraints(state: &ClusterState, link: &Link, platform: &impl Platform) -> Constraints {
    let cilium_needs_xdp = state.objects.cilium.xdp.needs_xdp(platform.has_cilium());
    let own_node = state.objects.nodes.get(&state.node_name);
    Constraints {
        cilium_needs_xdp,
        // The annotation exists before the first pod, but Calico does not write it if it only enforces policies (Canal).
        has_calico: own_node.is_some_and(|node| node.has_calico) || state.host.link_table.has_calico,
        is_additional: state.host.additional_links.contains(&link.name),
        may_reset_link: attach_schedule::is_own_slot(state, cilium_needs_xdp == Some(true), platform.unix_time()),
    }
}

/// Requests Router Solicitations if an IP pool uses an advertised IPv6 prefix, or if a BGP peer's address must be
/// discovered on an interface.
pub(super) fn router_solicitations(state: &ClusterState) -> Option<Action> {
    let has_pool = state.objects.pools.values().any(|pool| !pool.suffixes.is_empty());
    let mut peers = state.objects.bgp.clusters.values().flat_map(|cluster| &cluster.peers);
    let has_peer =
        peers.any(|peer| matches!(peer.address, BgpPeerAddress::Link(_) | BgpPeerAddress::LinkOfDefaultRoute(_)));
    if !has_pool && !has_peer {
        return None;
    }
    let mut links: Vec<&Link> = state.host.links.values().collect();
    if has_peer {
        links.extend(state.host.other_links.values());
    }
    let links = links.into_iter().filter(|link| link.up).map(|link| link.index).collect();
    Some(Action::SolicitRouters { filter: PrefixFilter::of(state), links })
}
