//! Reconciles this node after a cluster state change: elects leaders, programs the BPF maps, then announces VIPs and
//! writes to the API server.
//!
//! The order of the steps matters: a node first claims a VIP, then forwards its traffic, and only then announces it.
//! The compiler enforces this order, because each step consumes the previous step's result: [`Elected`] → [`Claimed`] →
//! [`Planned`] → [`Programmed`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    time::Instant,
};

use announcer_core::problem::ProblemKind;
use announcer_core::{
    election::{ElectionSettings, Reason},
    forwarding::{DatapathOptions, node_services::node_services, reply_links::reply_links, tunnels},
    health_check_node_port, names,
    state::Moment,
};
use tracing::{error, info, warn};

use super::tick::Agent;
use crate::{
    config::{Reply, Tunnel, UnservedPorts},
    datapath::{attach::Attached, sync::Applied},
    k8s::write::HolderWrite,
    l2::{LinkDevice, VipOnLink},
    nat::ServedHere,
};

/// Proof that [`Agent::election`] is up to date.
struct Elected(DatapathOptions);

/// Proof that this node's leadership claims, and the previous leaders, have been recorded.
struct Claimed(DatapathOptions);

/// Proof that [`Agent::forwarding`] reflects the current election result.
struct Planned;

/// Proof that the forwarding plan has been written to the BPF maps.
struct Programmed;

impl Agent {
    /// Reconciles this node and its API objects with the cluster state. Idempotent.
    pub(super) fn reconcile(&mut self, now: Moment) {
        self.detach_from_lost_links();
        self.solicit_routers();
        let started = Instant::now();
        let elected = self.elect(now);
        // The plan depends on the claims. They hold even if the Leases cannot be written.
        let claimed = self.claim(elected, now);
        let planned = self.plan_forwarding(&claimed, now);
        let routes = self.plan_routes(now);
        self.metrics.plan_seconds.observe(started.elapsed().as_secs_f64());
        let programmed = self.program(planned, now);
        // Health checks and peer probes must continue even if the map update failed.
        self.health_checks.set(health_check_node_port::plan(&self.state), self.is_programmed);
        self.update_probe_targets();
        // A VIP is announced only when the datapath is ready for its traffic.
        if let Some(programmed) = programmed {
            self.announce(&programmed, now);
            self.advertise(routes.as_ref());
        }
        self.publish_heartbeat(now);
        self.name_captured_packets();
        self.allocate();
        self.publish_path_events();
    }

    fn elect(&mut self, now: Moment) -> Elected {
        // `update` may reuse the previous election, so restore the withheld VIPs first.
        self.restore_withheld_vips();
        let options = self.datapath_options();
        let settings = self.election_settings();
        self.election_cache.update(&mut self.election, &self.state, now, &settings);
        if let Some(at) = self.election.next_check {
            self.debounce.after_cooldown(at);
        }
        self.withhold_contested_vips(now);
        Elected(options)
    }

    fn claim(&mut self, Elected(options): Elected, now: Moment) -> Claimed {
        // The first two calls need the previous leaders, which the third replaces.
        self.record_takeovers();
        self.repeat_keyless_announcements(now);
        self.record_own_claims(now);
        Claimed(options)
    }

    fn plan_forwarding(&mut self, Claimed(options): &Claimed, now: Moment) -> Planned {
        self.forwarding = self.planner.plan(&self.state, &self.election, *options, now);
        self.forwarding.peer_tables = self.view_of_peers(now);
        self.report_answers_for_withheld();
        for path_change in &self.forwarding.path_changes {
            warn!("{path_change}");
        }
        if let Some(at) = self.forwarding.recheck_at {
            self.debounce.after_cooldown(at);
        }
        self.problems.set(ProblemKind::ForwardingRefused, self.forwarding.refused.iter().map(ToString::to_string));
        Planned
    }

    /// Writes the forwarding plan to the BPF maps. On failure, schedules a retry and returns `None`.
    fn program(&mut self, _: Planned, now: Moment) -> Option<Programmed> {
        let started = Instant::now();
        let applied = self.datapath.apply(&self.forwarding, now);
        self.metrics.apply_seconds.observe(started.elapsed().as_secs_f64());
        match applied {
            Ok(applied) => {
                self.on_programmed(applied, now);
                Some(Programmed)
            }
            Err(error) => {
                error!("cannot update the BPF maps: {error}");
                self.problems.set(ProblemKind::MapUpdateFailed, Some(error));
                self.is_programmed = false;
                // The NAT rules enforce source ranges too, and must not keep outdated ones until the maps are written.
                self.nat.set(self.served_here());
                self.debounce.failed(now);
                None
            }
        }
    }

    fn on_programmed(&mut self, applied: Applied, now: Moment) {
        if let Some(at) = applied.recheck_at {
            self.debounce.after_cooldown(at);
        }
        for dropped in &applied.dropped {
            warn!(?dropped, "evicted a superseded Maglev table because the BPF map has no room for more tables");
        }
        self.problems.set(ProblemKind::MapFull, applied.refused.iter().map(ToString::to_string));
        for event in self.capacity_refusals.update(&self.state, applied.refused) {
            self.allocator.publish_event(&event);
        }
        self.problems.clear(ProblemKind::MapUpdateFailed);
        if !self.is_programmed {
            info!(writes = applied.writes, "BPF maps programmed");
            self.is_programmed = true;
            self.programmed_at.get_or_insert(now);
            self.push_deadline(now);
        }
        self.publish_tables(now);
        self.metrics.record_sync();
    }

    fn announce(&mut self, _: &Programmed, decided_at: Moment) {
        self.probe_addresses();
        let led = self.election.vips.iter().filter(|(vip, _)| self.is_answered(**vip));
        let led = led.map(|(vip, decision)| (vip, &decision.leader_links));
        self.announcer.set(self.vips_on_links(led), self.vips_on_links(&self.election.solicitation_links));
        let vips = self.election.vips.iter();
        let claimed = vips.filter(|(vip, claim)| claim.record && self.datapath.answers_on(**vip).next().is_some());
        for (vip, reason, events) in self.leader_events.update(&self.state, claimed) {
            let silent_since = self.former_leader_silent_since(vip).filter(|_| reason == Reason::HolderDead);
            self.metrics.takeover(reason, self.clock.now().since(silent_since.unwrap_or(decided_at)));
            events.iter().for_each(|event| self.allocator.publish_event(event));
        }
        self.holder_writer.set_desired(self.holder_writes());
        let served = self.served_here();
        let errors: Vec<String> = match self.datapath.set_reply_links(reply_links(&self.state, &served.endpoints)) {
            Ok(refused) => refused.cloned().collect(),
            Err(error) => vec![error.to_string()],
        };
        self.problems.set(
            ProblemKind::EgressAttachFailed,
            errors.iter().map(|error| {
                format!(
                    "cannot attach the egress program: {error}; replies that leave through that interface will not \
                 reach clients"
                )
            }),
        );
        self.nat.set(served);
    }

    pub(super) fn election_settings(&self) -> ElectionSettings {
        ElectionSettings { cilium_first: self.datapath_options().cilium_first, ..ElectionSettings::default() }
    }

    fn datapath_options(&self) -> DatapathOptions {
        let is_after_cilium = |link: &String| self.datapath.attachment(link).is_some_and(Attached::is_after_cilium);
        DatapathOptions {
            silent: self.settings.unserved_ports == UnservedPorts::Drop,
            reply_by_leader: self.settings.reply == Reply::Leader,
            tunnel_port: self.settings.peer_port,
            uses_tunnels: self.uses_tunnels(self.clock.now()),
            cilium_first: self.state.links.keys().any(is_after_cilium),
        }
    }

    /// Returns whether traffic to nodes on the same L2 segment is tunnelled.
    fn uses_tunnels(&self, now: Moment) -> bool {
        match self.settings.tunnel {
            Tunnel::Auto => tunnels::are_needed(&self.state, now),
            Tunnel::Remote => false,
            Tunnel::Always => true,
        }
    }

    /// Returns the network device for each (VIP, interface) pair. Interfaces that do not exist are skipped.
    pub(super) fn vips_on_links<'a>(
        &self,
        vips: impl IntoIterator<Item = (&'a IpAddr, &'a BTreeSet<String>)>,
    ) -> BTreeMap<VipOnLink, LinkDevice> {
        let on_links = vips.into_iter().flat_map(|(vip, links)| links.iter().map(move |link| (*vip, link)));
        on_links
            .filter_map(|(vip, name)| {
                let link = self.state.links.get(name)?;
                let link_local = link.link_local().unwrap_or(Ipv6Addr::UNSPECIFIED);
                Some((
                    VipOnLink { vip, link: name.clone() },
                    LinkDevice { index: link.index, mac: link.mac, link_local },
                ))
            })
            .collect()
    }

    /// Collects the local endpoints, interfaces and Services from which this node's NAT rules are generated.
    fn served_here(&self) -> ServedHere {
        let local = self
            .forwarding
            .services
            .iter()
            .flat_map(|(frontend, backend)| backend.local.keys().map(|endpoint| (*endpoint, frontend.protocol)));
        ServedHere {
            endpoints: local.clone().map(|(endpoint, _)| endpoint.ip()).collect(),
            endpoint_ports: local.collect(),
            uplinks: self.state.links.values().map(|link| link.index).collect(),
            services: node_services(&self.state, &self.forwarding),
        }
    }

    fn holder_writes(&self) -> Vec<HolderWrite> {
        let me = &self.settings.node_name;
        let is_urgent = !self.state.is_acknowledged_by_all(self.clock.now());
        let mut writes: Vec<HolderWrite> = self
            .election
            .vips
            .iter()
            // A claim is written to the Lease only when the datapath answers for the VIP.
            .filter(|(vip, decision)| decision.record && self.is_answered(**vip) || decision.release)
            .filter_map(|(ip, decision)| {
                Some(HolderWrite {
                    lease: names::vip_lease(*ip),
                    holder: decision.record.then(|| me.clone()),
                    term: decision.term,
                    resource_version: Some(self.state.vip_leases.get(ip)?.resource_version.clone()),
                    is_urgent,
                })
            })
            .collect();
        if let Some(term) = self.election.take_allocator {
            writes.push(HolderWrite {
                lease: names::ALLOCATOR_LEASE.to_owned(),
                holder: Some(me.clone()),
                term,
                resource_version: self.state.ipam_lease.as_ref().map(|lease| lease.resource_version.clone()),
                is_urgent: true,
            });
        }
        writes
    }
}
