//! Defines the Prometheus metrics. The datapath's counters are read only when the metrics are scraped.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError, atomic::AtomicU64},
    time::Duration,
};

use announcer_core::{
    election::Reason,
    health::Verdict,
    problem::ProblemKind,
    state::{AttachMode, ConflictingHost, NodeState, ObjectName, Progress},
};
use announcer_ebpf::abi::Outcome;
use announcer_kube::view::local::{BgpSessionStatus, InterfaceStatus, MapStatus};
use announcer_node::peers::Refused;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric, LabelSetEncoder},
    metrics::{
        MetricType,
        counter::{ConstCounter, Counter},
        family::Family,
        gauge::{ConstGauge, Gauge},
        histogram::{Histogram, exponential_buckets},
        info::Info,
    },
    registry::{Registry, Unit},
};

/// The metric values that the event loop collects for one Prometheus scrape.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Readings {
    pub outcomes: Vec<(Outcome, u64)>,
    pub vips: Vec<VipReading>,
    /// Each VIP with each Service that uses it.
    pub vip_services: Vec<(IpAddr, ObjectName)>,
    pub links: Vec<InterfaceStatus>,
    pub announced_vips: usize,
    /// Number of VIPs without a leader, by reason.
    pub vips_without_leader: BTreeMap<&'static str, usize>,
    pub services: usize,
    /// Number of managed Services that have no IP yet.
    pub services_waiting: usize,
    /// Number of problems in `announcer status`, by severity.
    pub problems: [(&'static str, usize); 2],
    pub services_by_health: BTreeMap<Verdict, usize>,
    /// The Services that are not healthy, each with the kind of its most severe finding.
    pub unhealthy: Vec<(ObjectName, Verdict, ProblemKind)>,
    /// Number of recently active TCP connections on this node, by Service and progress.
    pub handshakes: BTreeMap<(ObjectName, Progress), u64>,
    /// The nodes that are cordoned and off.
    pub nodes_in_maintenance: Vec<String>,
    pub pools: Vec<PoolReading>,
    pub endpoints: usize,
    /// Services whose traffic is forwarded by kube-proxy or Cilium instead of the datapath.
    pub passthrough: Vec<ObjectName>,
    /// Address conflicts on VIPs whose current or prospective leader is this node.
    pub conflicts: Vec<(IpAddr, ConflictingHost)>,
    /// Number of peers that respond to this agent.
    pub peers_alive: usize,
    /// Number of nodes whose Maglev tables have differed from this node's for at least 10 s.
    pub peers_out_of_sync: usize,
    pub maps: Vec<MapStatus>,
    pub bgp: Vec<BgpSessionStatus>,
}

/// A pool's address counts for one IP family, from its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolReading {
    pub pool: String,
    /// The IP family: `ipv4` or `ipv6`.
    pub family: &'static str,
    pub used: u128,
    pub available: u128,
}

/// A VIP's counters on this node, since the datapath was loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VipReading {
    pub address: IpAddr,
    /// Traffic counters as (direction, packets, bytes). The directions are `forwarded`, `delivered` and `replied`.
    pub traffic: [(&'static str, u64, u64); 3],
    /// Number of ARP requests and Neighbor Solicitations that this node answered for the VIP.
    pub answers: u64,
    pub dropped: u64,
}

/// Metric labels for an API server request.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Request {
    /// HTTP method, in upper case.
    pub method: String,
    /// HTTP status code, or `none` if there was no response.
    pub code: String,
}

/// Metric labels for a datagram received on the peer port.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Datagram {
    /// `accepted`, or the reason why the agent dropped the datagram.
    pub result: &'static str,
}

/// Metric labels for a leader change.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Failover {
    /// The reason why this node became the VIP's leader.
    pub reason: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct StateChange {
    /// Name of the node whose state changed.
    pub peer: String,
    /// The state that the node entered.
    pub state: &'static str,
}

/// The Prometheus registry, and the metrics that are updated on events instead of at scrape time.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    readings: Arc<Mutex<Readings>>,
    pub plan_seconds: Histogram,
    pub allocation_seconds: Histogram,
    pub apply_seconds: Histogram,
    pub reconcile_seconds: Histogram,
    api_requests: Family<Request, Counter>,
    peer_datagrams: Family<Datagram, Counter>,
    failovers: Family<Failover, Counter>,
    failover_seconds: Histogram,
    node_state_changes: Family<StateChange, Counter>,
    /// Unix time of the last complete sync of the cluster state to the BPF maps.
    pub last_sync: Gauge<f64, AtomicU64>,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("announcer");
        let readings = Arc::<Mutex<Readings>>::default();
        // 50 us to 1.6 s.
        let durations = || Histogram::new(exponential_buckets(0.000_05, 2.0, 16));
        let [plan_seconds, allocation_seconds, apply_seconds] = [(); 3].map(|()| durations());
        // 3 ms to 1.6 s, with a bound at 50 ms.
        let reconcile_seconds = Histogram::new(exponential_buckets(0.003_125, 2.0, 10));
        let failover_seconds = Histogram::new(exponential_buckets(0.001, 2.0, 17));
        let api_requests = Family::<Request, Counter>::default();
        let peer_datagrams = Family::<Datagram, Counter>::default();
        let failovers = Family::<Failover, Counter>::default();
        // Prometheus sees no increase in a series that begins with 1.
        for reason in [
            Reason::Vacant,
            Reason::LeaderDead,
            Reason::LeaderIneligible,
            Reason::LeaderPartitioned,
            Reason::FailBack,
            Reason::LocalEndpoint,
        ] {
            drop(failovers.get_or_create(&Failover { reason: reason.name() }));
        }
        let last_sync = Gauge::default();
        registry.register_with_unit(
            "plan",
            "Time taken to elect the VIP leaders and compute the forwarding state",
            Unit::Seconds,
            plan_seconds.clone(),
        );
        let help = "Time taken to allocate IPs to Services";
        registry.register_with_unit("allocation", help, Unit::Seconds, allocation_seconds.clone());
        registry.register_with_unit("apply", "Time taken to write the BPF maps", Unit::Seconds, apply_seconds.clone());
        let help =
            "Time taken to apply a batch of changes, from the end of the debounce until all of its effects are done";
        registry.register_with_unit("reconcile", help, Unit::Seconds, reconcile_seconds.clone());
        let help = "Number of times this node became the leader for a VIP, by reason";
        registry.register("leader_changes", help, failovers.clone());
        let node_state_changes = Family::<StateChange, Counter>::default();
        let help = "Number of times another node entered a state (up, stale, suspect or down), as seen by this node";
        registry.register("node_state_changes", help, node_state_changes.clone());
        let help = "Time taken for this node to announce a VIP with a ready endpoint after a failover, measured \
             from the failed leader's last response, or from the election if the previous leader did not fail";
        registry.register_with_unit("failover", help, Unit::Seconds, failover_seconds.clone());
        registry.register(
            "api_requests",
            "Number of requests to the API server, by method and status code",
            api_requests.clone(),
        );
        registry.register(
            "peer_datagrams",
            "Number of datagrams received from other agents, by result (accepted, or the reason the datagram was \
             dropped)",
            peer_datagrams.clone(),
        );
        registry.register_with_unit(
            "last_complete_sync_timestamp",
            "Unix time of the last complete sync of the cluster state to the BPF maps",
            Unit::Seconds,
            last_sync.clone(),
        );
        registry.register("build", "Version of the agent", Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]));
        registry.register_collector(Box::new(ReadingsCollector(Arc::clone(&readings))));
        Self {
            registry,
            readings,
            plan_seconds,
            allocation_seconds,
            apply_seconds,
            reconcile_seconds,
            api_requests,
            peer_datagrams,
            failovers,
            failover_seconds,
            node_state_changes,
            last_sync,
        }
    }
}

impl Metrics {
    /// Counts one request to the API server.
    pub fn api_request(&self, method: &str, code: Option<u16>) {
        let code = code.map_or_else(|| "none".to_owned(), |code| code.to_string());
        self.api_requests.get_or_create(&Request { method: method.to_owned(), code }).inc();
    }

    /// Counts a datagram received from another agent, labeled as accepted or with the reason for dropping it.
    pub fn peer_datagram(&self, taken: Result<(), Refused>) {
        let result = taken.err().map_or("accepted", Refused::name);
        self.peer_datagrams.get_or_create(&Datagram { result }).inc();
    }

    /// Records that this node became the leader for a VIP. `took` is the time from the triggering event until this node
    /// announced the VIP, or `None` if the VIP did not move or had no ready endpoint.
    pub fn failover(&self, reason: Reason, took: Option<Duration>) {
        self.failovers.get_or_create(&Failover { reason: reason.name() }).inc();
        if let Some(took) = took {
            self.failover_seconds.observe(took.as_secs_f64());
        }
    }

    /// Increments the counter of transitions of node `peer` into `state`.
    pub fn node_state_change(&self, peer: &str, state: NodeState) {
        let labels = |state: NodeState| StateChange { peer: peer.to_owned(), state: state.name() };
        // Prometheus sees no increase in a series that begins with 1.
        drop(self.node_state_changes.get_or_create(&labels(NodeState::Suspect)));
        self.node_state_changes.get_or_create(&labels(state)).inc();
    }

    /// Records a complete sync of the cluster state to the BPF maps.
    pub fn record_sync(&self) {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or(Duration::ZERO);
        self.last_sync.set(now.as_secs_f64());
    }

    /// Encodes all metrics as OpenMetrics text. The datapath metrics come from `readings`.
    ///
    /// # Errors
    /// Fails if the encoder fails, which is not expected.
    pub fn encode(&self, readings: Readings) -> Result<String, std::fmt::Error> {
        *self.readings.lock().unwrap_or_else(PoisonError::into_inner) = readings;
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

/// Prometheus collector that encodes the metric values most recently collected by the event loop.
#[derive(Debug)]
struct ReadingsCollector(Arc<Mutex<Readings>>);

/// A fixed-size set of metric labels, as name and value pairs.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Labels<const N: usize>([(&'static str, String); N]);

impl<const N: usize> EncodeLabelSet for Labels<N> {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> Result<(), std::fmt::Error> {
        use prometheus_client::encoding::EncodeLabel;
        self.0.iter().try_for_each(|(name, value)| (*name, value.as_str()).encode(encoder.encode_label()))
    }
}

fn counters<const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    (name, help): (&str, &str),
    values: impl IntoIterator<Item = (Labels<N>, u64)>,
) -> Result<(), std::fmt::Error> {
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    values.into_iter().try_for_each(|(labels, value)| ConstCounter::new(value).encode(metric.encode_family(&labels)?))
}

fn gauge(encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: usize) -> Result<(), std::fmt::Error> {
    let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
    gauge.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)
}

impl Collector for ReadingsCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let readings = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let encoder = &mut encoder;
        let outcomes = readings.outcomes.iter().map(|(o, n)| (Labels([("outcome", o.name().to_owned())]), *n));
        counters(encoder, ("packets", "Number of packets processed by the datapath, by outcome"), outcomes)?;
        let traffic = || {
            readings.vips.iter().flat_map(|vip| {
                vip.traffic.iter().map(|(direction, packets, bytes)| {
                    let labels = Labels([("vip", vip.address.to_string()), ("direction", (*direction).to_owned())]);
                    (labels, *packets, *bytes)
                })
            })
        };
        let packets = traffic().map(|(labels, packets, _)| (labels, packets));
        counters(encoder, ("vip_packets", "Number of packets per VIP on this node, by direction"), packets)?;
        counters(
            encoder,
            ("vip_bytes", "Number of bytes per VIP on this node, by direction"),
            traffic().map(|(labels, _, b)| (labels, b)),
        )?;
        let per_vip = |value: fn(&VipReading) -> u64| {
            readings.vips.iter().map(move |vip| (Labels([("vip", vip.address.to_string())]), value(vip)))
        };
        counters(
            encoder,
            ("vip_arp_ndp_answers", "Number of ARP requests and Neighbor Solicitations answered per VIP"),
            per_vip(|vip| vip.answers),
        )?;
        counters(encoder, ("vip_dropped", "Number of dropped packets per VIP"), per_vip(|vip| vip.dropped))?;
        let help = "The Services that use each VIP (always 1); join on vip to add Service names to other metrics";
        let mut metric = encoder.encode_descriptor("vip_service", help, None, MetricType::Gauge)?;
        for (vip, ObjectName { namespace, name }) in &readings.vip_services {
            let labels =
                Labels([("vip", vip.to_string()), ("service_namespace", namespace.clone()), ("service", name.clone())]);
            ConstGauge::new(1_i64).encode(metric.encode_family(&labels)?)?;
        }
        gauge(encoder, "vips", "Number of VIPs in the cluster", readings.vips.len())?;
        gauge(encoder, "announced_vips", "Number of VIPs for which this node is the leader", readings.announced_vips)?;
        let help = "Number of VIPs that no node announces, by reason; alert if it stays above 0";
        let mut metric = encoder.encode_descriptor("vips_without_leader", help, None, MetricType::Gauge)?;
        for (reason, count) in &readings.vips_without_leader {
            let labels = Labels([("reason", (*reason).to_owned())]);
            ConstGauge::new(i64::try_from(*count).unwrap_or(i64::MAX)).encode(metric.encode_family(&labels)?)?;
        }
        gauge(encoder, "services", "Number of Services managed by announcer", readings.services)?;
        gauge(encoder, "endpoints", "Number of endpoints of the Services managed by announcer", readings.endpoints)?;
        type Reading = fn(&BgpSessionStatus) -> usize;
        let sessions: [(_, _, Reading); 2] = [
            (
                "bgp_session_up",
                "Whether the BGP session is Established (1) or not (0); alert if it stays 0",
                |session| usize::from(session.routes.is_some()),
            ),
            ("bgp_routes", "Number of prefixes advertised to the BGP peer", |session| session.routes.unwrap_or(0)),
        ];
        for (name, help, value) in sessions {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for session in &readings.bgp {
                let labels = Labels([("session", session.name.clone())]);
                ConstGauge::new(i64::try_from(value(session)).unwrap_or(i64::MAX))
                    .encode(metric.encode_family(&labels)?)?;
            }
        }
        let help = "Number of Services waiting for a load balancer IP; alert if it stays above 0";
        gauge(encoder, "services_waiting", help, readings.services_waiting)?;
        let help = "Number of problems reported by `announcer status`, by severity";
        let mut metric = encoder.encode_descriptor("problems", help, None, MetricType::Gauge)?;
        for (severity, count) in readings.problems {
            let labels = Labels([("severity", severity.to_owned())]);
            ConstGauge::new(i64::try_from(count).unwrap_or(i64::MAX)).encode(metric.encode_family(&labels)?)?;
        }
        let help = "Number of Services by health (healthy, idle, degraded, unreachable or unknown)";
        let mut metric = encoder.encode_descriptor("services_by_health", help, None, MetricType::Gauge)?;
        for (verdict, count) in &readings.services_by_health {
            let labels = Labels([("health", verdict.to_string())]);
            ConstGauge::new(i64::try_from(*count).unwrap_or(i64::MAX)).encode(metric.encode_family(&labels)?)?;
        }
        let help = "Services that are neither healthy nor idle, with the most severe finding (always 1); the worst 200";
        let mut metric = encoder.encode_descriptor("service_unhealthy", help, None, MetricType::Gauge)?;
        for (ObjectName { namespace, name }, verdict, kind) in &readings.unhealthy {
            let labels = Labels([
                ("service_namespace", namespace.clone()),
                ("service", name.clone()),
                ("health", verdict.to_string()),
                ("reason", format!("{kind:?}")),
            ]);
            ConstGauge::new(1_i64).encode(metric.encode_family(&labels)?)?;
        }
        let help = "Number of TCP connections to this node's pods that had a packet in the last 10 s, by how far their \
             handshake got (delivered, refused, answered or completed); absent if 0";
        let mut metric = encoder.encode_descriptor("service_handshakes", help, None, MetricType::Gauge)?;
        for ((ObjectName { namespace, name }, progress), count) in &readings.handshakes {
            let labels = Labels([
                ("service_namespace", namespace.clone()),
                ("service", name.clone()),
                ("progress", progress.to_string()),
            ]);
            ConstGauge::new(i64::try_from(*count).unwrap_or(i64::MAX)).encode(metric.encode_family(&labels)?)?;
        }
        let help = "Other nodes that are cordoned and off (always 1)";
        let mut metric = encoder.encode_descriptor("peer_in_maintenance", help, None, MetricType::Gauge)?;
        for node in &readings.nodes_in_maintenance {
            ConstGauge::new(1_i64).encode(metric.encode_family(&Labels([("peer", node.clone())]))?)?;
        }
        let help = "Number of IPs in a pool, by IP family and state (used or free)";
        let mut metric = encoder.encode_descriptor("pool_addresses", help, None, MetricType::Gauge)?;
        for pool in &readings.pools {
            for (state, count) in [("used", pool.used), ("free", pool.available)] {
                let labels = Labels([
                    ("pool", pool.pool.clone()),
                    ("family", pool.family.to_owned()),
                    ("state", state.to_owned()),
                ]);
                ConstGauge::new(i64::try_from(count).unwrap_or(i64::MAX)).encode(metric.encode_family(&labels)?)?;
            }
        }
        let help = "Datapath attach mode per interface (always 1); if another XDP program forced a fallback to tc, the \
             foreign_xdp_program label names that program";
        let mut metric = encoder.encode_descriptor("interface_mode", help, None, MetricType::Gauge)?;
        for link in &readings.links {
            let labels = Labels([
                ("interface", link.name.clone()),
                ("mode", link.mode.map_or("none", AttachMode::name).to_owned()),
                ("secondary_mode", link.secondary_mode.map_or("", AttachMode::name).to_owned()),
                ("foreign_xdp_program", link.foreign_xdp_program.clone().unwrap_or_default()),
            ]);
            ConstGauge::new(1_i64).encode(metric.encode_family(&labels)?)?;
        }
        let help = "Services whose traffic is forwarded by kube-proxy or Cilium instead of announcer (always 1)";
        let mut metric = encoder.encode_descriptor("service_passthrough", help, None, MetricType::Gauge)?;
        for ObjectName { namespace, name } in &readings.passthrough {
            let labels = Labels([("service_namespace", namespace.clone()), ("service", name.clone())]);
            ConstGauge::new(1_i64).encode(metric.encode_family(&labels)?)?;
        }
        let help =
            "Address conflicts: other hosts using a VIP that this node announces or is about to announce (always 1)";
        let mut metric = encoder.encode_descriptor("vip_conflict", help, None, MetricType::Gauge)?;
        for (vip, host) in &readings.conflicts {
            let labels =
                Labels([("vip", vip.to_string()), ("mac", host.mac.to_string()), ("interface", host.link.clone())]);
            ConstGauge::new(1_i64).encode(metric.encode_family(&labels)?)?;
        }
        gauge(
            encoder,
            "peers_alive",
            "Number of other nodes whose agents respond to this agent",
            readings.peers_alive,
        )?;
        let help = "Number of nodes whose Maglev tables have differed from this node's for at least 10 s";
        gauge(encoder, "peer_tables_out_of_sync", help, readings.peers_out_of_sync)?;
        for (name, help, value) in [
            ("map_entries", "Number of entries in use per BPF map", (|map| map.used) as fn(&MapStatus) -> u64),
            ("map_capacity", "Maximum number of entries per BPF map", |map| map.capacity),
        ] {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for map in &readings.maps {
                let labels = Labels([("map", map.name.to_lowercase())]);
                let value = i64::try_from(value(map)).unwrap_or(i64::MAX);
                ConstGauge::new(value).encode(metric.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests;
