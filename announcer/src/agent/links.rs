//! Attaches the datapath to this node's interfaces, and detaches it from those that announcer no longer uses.

use announcer_core::problem::{ObjectKind, ProblemKind};
use announcer_core::state::{BgpPeer, BgpPeerAddress, CiliumXdp, Link, Moment, prefixes::PrefixFilter};
use tracing::info;

use super::{tick::Agent, xdp_turn};
use crate::datapath::{
    attach::{Attached, has_link},
    may_have_partial_checksums,
};

/// The interface that Cilium creates on each node.
const CILIUM_LINK: &str = "cilium_host";

impl Agent {
    /// Attaches the datapath to the interfaces that VIPs newly need. Returns the time after that slow step.
    pub(super) fn select_links(&mut self, now: Moment) -> Moment {
        if !self.controller.select_links(now) {
            return now;
        }
        self.attach(now);
        self.clock.now()
    }

    /// Detaches the datapath from interfaces that were removed or are no longer selected.
    pub(super) fn detach_from_lost_links(&mut self) {
        for name in
            self.datapath.attached().into_keys().filter(|name| !self.controller.state().links.contains_key(name))
        {
            let state = self.controller.state();
            // Replies of other VIPs may still leave through the interface, and must be translated without a gap.
            if let Some(link) = state.other_links.get(&name)
                && state.inputs.link_table.selectable.contains_key(&name)
            {
                self.datapath.add_reply_link(link);
            }
            let detached = self.datapath.detach(&name);
            let interface = ObjectKind::Interface.named(&name);
            self.problems.set_for(ProblemKind::AttachFailed, &interface, detached.err());
            self.problems.set_for(ProblemKind::ForeignXdpProgram, &interface, None::<String>);
        }
    }

    /// Whether Cilium's acceleration is enabled while announcer's XDP program is still attached to an interface.
    pub(super) fn holds_xdp_that_cilium_needs(&self) -> bool {
        self.controller.state().cilium.xdp == CiliumXdp::Used
            && self.datapath.attached().values().any(|mode| mode.is_xdp())
    }

    /// Attaches the datapath to interfaces where it is missing or its attach mode must change.
    pub(super) fn attach(&mut self, now: Moment) {
        let leave_xdp = self.controller.state().cilium.xdp.needs_xdp(has_link(CILIUM_LINK));
        let modes = self.datapath.attached();
        let has_xdp = |link: &str| modes.get(link).is_some_and(|mode| mode.is_xdp());
        let is_due = |link: &String| leave_xdp == Some(has_xdp(link)) && !may_have_partial_checksums(link);
        let nodes = &self.controller.state().nodes;
        let is_turn = if leave_xdp == Some(true) {
            xdp_turn::is_turn_to_release(&self.settings.node_name, nodes)
        } else {
            let names: Vec<&str> = nodes.keys().map(String::as_str).collect();
            xdp_turn::is_turn_of(&self.settings.node_name, &names)
        };
        let additional = self.controller.state().additional_links.clone();
        // The number of interfaces is limited, so the default interface comes first.
        let links: Vec<Link> = self.controller.state().links_by_preference().cloned().collect();
        for link in &links {
            let interface = ObjectKind::Interface.named(&link.name);
            self.datapath.leave_xdp(match leave_xdp {
                Some(leave) if is_turn || !is_due(&link.name) => leave,
                // Nothing can be forwarded yet, and Cilium may need XDP.
                None if !modes.contains_key(&link.name) => continue,
                _ => !has_xdp(&link.name),
            });
            // Attaching or detaching native XDP resets many NICs, which the creation of a Service must not cause.
            let avoids_xdp = additional.contains(&link.name) && !has_xdp(&link.name);
            match if avoids_xdp { self.datapath.attach_to_tc(link) } else { self.datapath.attach(link) } {
                Ok(mode) => {
                    if link.attached != Some(mode) {
                        info!(link = link.name, mode = mode.name(), "datapath attached");
                        self.controller.set_attached(&link.name, Some(mode), now);
                    }
                    let attached = self.datapath.attachment(&link.name);
                    // In DSR mode, Cilium preserves the client's source IP, so there is nothing to warn about.
                    let uses_dsr = self.controller.state().cilium.uses_dsr;
                    let attached = attached.filter(|attached| !(uses_dsr && attached.is_after_cilium()));
                    let occupant = attached.and_then(|attached| describe_occupant(&link.name, attached));
                    self.problems.set_for(ProblemKind::ForeignXdpProgram, &interface, occupant);
                    self.problems.set_for(ProblemKind::AttachFailed, &interface, None::<String>);
                }
                Err(error) => {
                    self.problems.set_for(ProblemKind::AttachFailed, &interface, Some(error));
                    self.problems.set_for(ProblemKind::ForeignXdpProgram, &interface, None::<String>);
                    // This node can no longer announce VIPs on this interface.
                    if link.attached.is_some() && !self.datapath.is_in_place(&link.name) {
                        self.controller.set_attached(&link.name, None, now);
                    }
                }
            }
        }
    }
}

impl Agent {
    /// Sends Router Solicitations if an IP pool uses an advertised IPv6 prefix, or if a BGP peer's address must be
    /// discovered on an interface.
    pub(super) fn solicit_routers(&mut self) {
        let is_by_link =
            |peer: &BgpPeer| matches!(peer.address, BgpPeerAddress::Link(_) | BgpPeerAddress::LinkOfDefaultRoute(_));
        let has_pool = self.controller.state().pools.values().any(|pool| !pool.suffixes.is_empty());
        let has_peer = self.controller.state().bgp.clusters.values().flat_map(|cluster| &cluster.peers).any(is_by_link);
        if let Some(advertisements) = self.advertisements.as_mut().filter(|_| has_pool || has_peer) {
            advertisements.set_filter(PrefixFilter::of(self.controller.state()));
            let others = self.controller.state().other_links.values().filter(|_| has_peer);
            let links = self.controller.state().links.values().chain(others).filter(|link| link.up);
            advertisements.solicit(links.map(|link| link.index));
        }
    }
}

/// Returns a warning if another XDP program is attached to the interface.
fn describe_occupant(link: &str, attached: &Attached) -> Option<String> {
    let program = &attached.occupant.as_ref()?.description;
    let advice = if attached.is_after_cilium() {
        "; Cilium forwards Service traffic before announcer receives it, so pods see the client's source IP only \
         if Cilium preserves it, as in its DSR mode. To let announcer forward the traffic, disable Cilium's \
         loadBalancer.acceleration"
    } else {
        ""
    };
    let mode = attached.mode.name();
    Some(format!(
        "interface {link} already has an XDP program ({program}), so announcer runs after that program in {mode} \
         mode{advice}"
    ))
}
