//! Detects and repairs external changes to the datapath, such as detached programs, modified maps or removed pins.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use announcer_core::state::Moment;
use tracing::{debug, warn};

use super::tick::Agent;
use crate::l2::VipOnLink;

/// Interval between datapath integrity checks. It limits how long a leader drops traffic after its datapath is
/// detached.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Agent {
    /// Checks the datapath every [`CHECK_INTERVAL`] and repairs it. If it cannot be reattached to an interface, the
    /// next election moves that interface's VIPs to other nodes.
    ///
    /// # Errors
    /// Fails if the maps are no longer pinned. The agent must then be restarted.
    pub(super) fn verify_datapath(&mut self) -> anyhow::Result<()> {
        let now = self.clock.now();
        if now < self.next_verification {
            return Ok(());
        }
        self.next_verification = Moment(now.0 + CHECK_INTERVAL);
        if !self.datapath.are_maps_pinned() {
            anyhow::bail!(
                "the datapath's pins under {} were removed; the agent must be restarted to re-create them",
                self.settings.paths.bpffs.display()
            );
        }
        if self.datapath.was_modified_externally() {
            warn!("another process modified a VIP entry in the BPF maps; restoring it");
            self.debounce.no_later_than(now);
        }
        let served = self.state.links.values().filter(|link| link.attached.is_some()).map(|link| &link.name);
        let detached: BTreeSet<String> = served.filter(|link| !self.datapath.is_in_place(link)).cloned().collect();
        if !detached.is_empty() {
            warn!(links = ?detached, "another process detached the datapath; reattaching it");
            self.attach(now);
            self.reannounce(&detached);
        }
        Ok(())
    }

    /// Announces the VIPs on these interfaces again, because ARP and NDP requests went unanswered while the datapath
    /// was detached.
    fn reannounce(&mut self, links: &BTreeSet<String>) {
        let led =
            self.election.vips.iter().flat_map(|(vip, decision)| decision.leader_links.iter().map(move |l| (*vip, l)));
        let vips_on_links: BTreeSet<VipOnLink> = led
            .filter(|(_, link)| links.contains(*link) && self.datapath.is_in_place(link))
            .map(|(vip, link)| VipOnLink { vip, link: link.clone() })
            .collect();
        debug!(vips = vips_on_links.len(), "re-announcing VIPs");
        self.announcer.reannounce(&vips_on_links);
    }

    /// Whether the datapath answers ARP or NDP for the VIP on any interface.
    pub(super) fn is_answered(&self, vip: IpAddr) -> bool {
        self.datapath.answers_on(vip).next().is_some()
    }
}
