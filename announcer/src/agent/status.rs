//! Reads this node's status and metrics from the driver.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::{
    bgp::{RouteCheck, RouteStatus},
    election::Reason,
    forwarding::{Backend, Frontend, tunnels},
    health::{assess, is_idle, watch_problems},
    problem::{ObjectKind, Problem, ProblemKind},
    state::{
        ConflictingHost, ForwardingMode, HypervisorFirewall, Link, Liveness, ObjectName, PathState, Progress,
        limits::CLUSTER_PORTS,
    },
};
use announcer_ebpf::abi;
use announcer_kube::view::local::{
    BgpSessionStatus, ElectedVip, InterfaceStatus, LocalDetails, LocalNode, MapStatus, NodeWeight, PathStatus,
    PortStatus,
};
use announcer_node::driver::{Driver, SessionState};

use super::linux::Linux;
use crate::{
    datapath::{attach::Attached, sync::Counters},
    observe::metrics::{PoolReading, Readings, VipReading},
};

pub(super) struct Inspector<'d> {
    pub(super) driver: &'d Driver<Linux>,
}

impl Inspector<'_> {
    /// Returns this node's status, except for what [`super::cluster_status::complete_node`] sets.
    pub(super) fn local_node(&self) -> LocalNode {
        let state = self.driver.state();
        let now = self.driver.platform().clock.now();
        let mut problems: Vec<Problem> = self.driver.problems().into_iter().chain(watch_problems(state)).collect();
        let not_ready = |why| Problem::new(ProblemKind::NodeNotReady, ObjectKind::Node.named(&state.node_name), why);
        problems.extend(self.driver.not_ready_reason().map(not_ready));
        problems.sort();
        let firewall = tunnels::refused(state, now);
        LocalNode {
            node: self.driver.state().node_name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            layout: abi::LAYOUT_VERSION,
            pid: std::process::id(),
            kernel: nix::sys::utsname::uname()
                .map(|kernel| kernel.release().to_string_lossy().into_owned())
                .unwrap_or_default(),
            uptime_seconds: self.driver.platform().clock.elapsed().as_secs(),
            complete: state.is_complete(),
            programmed: self.driver.is_programmed(),
            problems,
            peering_error: state.membership.peering().error.clone(),
            tunnels: self.driver.forwarding().uses_tunnels,
            dropped_between_nodes: firewall.refuses().then(|| firewall.refused().to_owned()),
            firewall_detection_pending: tunnels::own(state) == HypervisorFirewall::Unknown
                && state
                    .membership
                    .heartbeats()
                    .keys()
                    .any(|node| *node != state.node_name && self.driver.forwarding().is_on_segment(node)),
            bfd: self.driver.is_bfd_active(),
            interfaces: self.links(),
            paths: self.paths(),
            vips: self.driver.election().vips.len(),
            announced_vips: self.driver.announced_vips().count(),
            dependent_services: Vec::new(),
            maps: self.maps(),
            bgp_sessions: self.bgp_status(),
        }
    }

    fn paths(&self) -> Vec<PathStatus> {
        let mut paths = Vec::new();
        for (name, node) in self.driver.forwarding().nodes.iter().filter(|(_, node)| !node.me) {
            let is_alive = self.driver.state().membership.datapath_of(name).liveness == Liveness::Alive;
            let is_verified = is_alive && !node.needs_path_probes(self.driver.forwarding().uses_tunnels);
            for (link, reach) in &node.links {
                let detours = node.detours.iter().filter(|(_, detour)| detour.link == *link);
                let result = node.result(link);
                paths.push(PathStatus {
                    node: name.to_string(),
                    interface: link.clone(),
                    next_hop: reach.mac,
                    ip_in_ip: reach.remote,
                    state: if is_verified { PathState::Verified } else { result.state },
                    mtu: result.mtu,
                    unrouted_families: node.unrouted_families.clone(),
                    detour_for: detours.map(|(from, _)| from.clone()).collect(),
                });
            }
        }
        paths
    }

    /// Returns this node's part of the cluster view, without the Services' ports.
    pub(super) fn local_details(&self) -> LocalDetails {
        let out_of_sync = self.driver.peers_out_of_sync(self.driver.platform().clock.now());
        LocalDetails {
            node: self.local_node(),
            peers_out_of_sync: out_of_sync.iter().map(ToString::to_string).collect(),
            vips: self.elected_vips(),
            ports: None,
        }
    }

    fn elected_vips(&self) -> BTreeMap<IpAddr, ElectedVip> {
        let (maps, attachments) = (self.driver.maps(), &self.driver.platform().attachments);
        let interfaces = self.driver.state().host.links.keys();
        let in_place: BTreeSet<&String> = interfaces.filter(|link| attachments.is_in_place(link)).collect();
        let conflicts: BTreeMap<IpAddr, &ConflictingHost> = self.driver.conflicting_hosts().collect();
        let mut vips = BTreeMap::new();
        for (&vip, decision) in &self.driver.election().vips {
            // A new VIP is shown without a leader until the datapath answers for it.
            let is_pending = decision.reason == Reason::Vacant && !maps.is_answered(vip);
            let elected = ElectedVip {
                leader: if is_pending { None } else { decision.leader.clone() },
                term: decision.term,
                reason: decision.reason,
                is_withheld: self.driver.withholds(vip),
                conflict: conflicts.get(&vip).copied().cloned(),
                announced_on: maps.answers_on(vip).filter(|link| in_place.contains(link)).cloned().collect(),
            };
            vips.insert(vip, elected);
        }
        vips
    }

    pub(super) fn ports(&self) -> BTreeMap<ObjectName, Vec<PortStatus>> {
        let mut ports = BTreeMap::<_, Vec<_>>::new();
        for (frontend, backend) in &self.driver.forwarding().services {
            ports.entry(backend.service.clone()).or_default().push(self.port(frontend, backend));
        }
        ports
    }

    fn port(&self, frontend: &Frontend, backend: &Backend) -> PortStatus {
        PortStatus {
            address: frontend.vip,
            port: frontend.port,
            protocol: frontend.protocol.to_string(),
            nodes: backend.weights.iter().map(|(name, weight)| NodeWeight { name: name.to_string(), weight }).collect(),
            mode: if backend.passthrough.is_some() { ForwardingMode::Passthrough } else { ForwardingMode::Dsr },
            endpoints: backend.local.keys().copied().collect(),
            tables: self.driver.maps().tables(frontend),
            flows: self.driver.flow_scan().by_frontend.get(frontend).copied().unwrap_or(0),
        }
    }

    /// Returns the BGP session states shown by `announcer status`.
    fn bgp_status(&self) -> Vec<BgpSessionStatus> {
        let states =
            self.driver.platform().speaker.states().into_iter().chain(self.driver.platform().speaker.refused());
        let status =
            |(name, state): (String, SessionState)| BgpSessionStatus { name, routes: state.routes, error: state.error };
        states.map(status).collect()
    }

    fn counters(&self) -> Option<Counters> {
        Counters::read(self.driver.maps())
            .inspect_err(|error| tracing::warn!("cannot read the datapath counters: {error}"))
            .ok()
    }

    fn maps(&self) -> Vec<MapStatus> {
        let map = |name: &str, used: u64, capacity: u32| MapStatus {
            name: name.to_owned(),
            used,
            capacity: u64::from(capacity),
        };
        let [slots, all_slots] = self.driver.maps().slots();
        let [flows, half_open] = self.driver.maps().store().max_flows();
        let len = |n: usize| u64::try_from(n).unwrap_or(u64::MAX);
        vec![
            map("flows", self.driver.flow_scan().flows, flows),
            map("udp_flows", self.driver.flow_scan().udp_flows, abi::udp_share(flows)),
            map("half_open", self.driver.flow_scan().half_open, half_open),
            map("services", len(self.driver.forwarding().services.len()), CLUSTER_PORTS),
            map("vips", len(self.driver.forwarding().vips.len()), abi::MAX_VIPS),
            map("slots", u64::from(slots), all_slots),
        ]
    }

    /// Returns the metric values, except for those that [`super::cluster_status::complete_readings`] sets.
    pub(super) fn own_readings(&self) -> Readings {
        let counters = self.counters().unwrap_or_default();
        let vips = counters
            .vips
            .iter()
            .map(|(ip, vip)| VipReading {
                address: *ip,
                traffic: [
                    ("forwarded", vip.forwarded_packets, vip.forwarded_bytes),
                    ("delivered", vip.delivered_packets, vip.delivered_bytes),
                    ("replied", vip.replied_packets, vip.replied_bytes),
                ],
                answers: vip.answers.into(),
                dropped: vip.dropped,
            })
            .collect();
        Readings {
            links: self.links(),
            maps: self.maps(),
            bgp: self.bgp_status(),
            outcomes: counters.outcomes,
            vips,
            announced_vips: self.driver.announced_vips().count(),
            vips_without_leader: self.vips_without_leader(),
            pools: self.pool_readings(),
            handshakes: self.handshakes(),
            passthrough: self.driver.service_modes().in_passthrough().cloned().collect(),
            conflicts: self.driver.conflicting_hosts().map(|(vip, host)| (vip, host.clone())).collect(),
            peers_alive: self
                .driver
                .state()
                .membership
                .peering()
                .peers
                .values()
                .filter(|peer| peer.agent == Liveness::Alive)
                .count(),
            peers_out_of_sync: self.driver.peers_out_of_sync(self.driver.platform().clock.now()).len(),
            ..Readings::default()
        }
    }

    fn handshakes(&self) -> BTreeMap<(ObjectName, Progress), u64> {
        let mut totals = BTreeMap::new();
        for (frontend, sample) in &self.driver.flow_scan().handshakes {
            let Some(backend) = self.driver.forwarding().services.get(frontend) else { continue };
            for (progress, count) in &sample.counts {
                *totals.entry((backend.service.clone(), *progress)).or_default() += count;
            }
        }
        totals
    }

    fn pool_readings(&self) -> Vec<PoolReading> {
        // A DHCP pool has no known size, so it would always look exhausted.
        let pools = self.driver.state().objects.pools.iter().filter(|(_, pool)| pool.dhcp.is_none());
        let pools = pools.filter_map(|(name, pool)| Some((name, pool.counts?)));
        let families = pools.flat_map(|(name, counts)| {
            [("ipv4", counts.v4), ("ipv6", counts.v6)].map(|(family, [total, available, used])| {
                (total > 0).then(|| PoolReading { pool: name.clone(), family, used, available })
            })
        });
        families.flatten().collect()
    }

    fn vips_without_leader(&self) -> BTreeMap<&'static str, usize> {
        let (state, now) = (self.driver.state(), self.driver.platform().clock.now());
        let routes = RouteCheck::new(state, now);
        let health = LazyCell::new(|| assess(state, now));
        let mut counts = BTreeMap::new();
        for (vip, decision) in self.driver.election().vips.iter().filter(|(_, decision)| decision.leader.is_none()) {
            let needs_no_leader = state.objects.served_vip_lease(*vip).is_some_and(|lease| {
                lease.services.iter().all(|name| is_idle(state, name, now))
                    || matches!(routes.status(*vip, &lease.services), RouteStatus::AdvertisedBy(_))
                    || lease.services.iter().all(|name| health.may_be_served_by_others(name))
            });
            if needs_no_leader {
                continue;
            }
            *counts.entry(decision.reason.name()).or_default() += 1;
        }
        counts
    }

    fn links(&self) -> Vec<InterfaceStatus> {
        let status = |link: &Link| {
            let attached = self.driver.platform().attachments.attachment(&link.name);
            InterfaceStatus {
                name: link.name.clone(),
                mac: link.mac,
                drivers: attached.map(|attached| attached.drivers.clone()).unwrap_or_default(),
                mtu: link.mtu,
                up: link.up,
                mode: link.attached.filter(|_| self.driver.platform().attachments.is_in_place(&link.name)),
                secondary_mode: attached.and_then(|attached| attached.secondary_mode),
                attach_reason: attached.map(|attached| attached.reason),
                attach_detail: attached.map(Attached::detail),
                foreign_xdp_program: attached
                    .and_then(|attached| attached.occupant.as_ref())
                    .map(|program| program.description.clone()),
                addresses: link.addresses.iter().map(ToString::to_string).collect(),
            }
        };
        self.driver.state().host.links.values().map(status).collect()
    }
}
