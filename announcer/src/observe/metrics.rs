//! The registry of the metrics. The datapath's counters are read only for a scrape.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError, atomic::AtomicU64},
    time::Duration,
};

use announcer_core::election::Reason;
use announcer_core::state::{AttachMode, ConflictingHost, ObjectName};
use announcer_ebpf::abi::Outcome;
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

use super::status::{BgpSessionStatus, LinkStatus, MapStatus};
use crate::peers::Refused;

/// What the event loop reports for one scrape.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Readings {
    pub outcomes: Vec<(Outcome, u64)>,
    pub vips: Vec<VipReading>,
    pub links: Vec<LinkStatus>,
    pub vips_led: usize,
    /// VIPs that no node leads, by the reason's name.
    pub vips_without_leader: BTreeMap<&'static str, usize>,
    pub services: usize,
    /// Services that announcer is to serve and that have no address yet.
    pub services_waiting: usize,
    /// What `announcer status` shows, by severity.
    pub problems: [(&'static str, usize); 2],
    pub pools: Vec<PoolReading>,
    pub endpoints: usize,
    /// Services that are left to kube-proxy or Cilium.
    pub kernel_path: Vec<ObjectName>,
    /// Other hosts that use a VIP which this node leads or would lead.
    pub conflicts: Vec<(IpAddr, ConflictingHost)>,
    /// Peers that answer this agent.
    pub peers_alive: usize,
    /// Nodes whose table histories have differed from this node's for a while.
    pub peers_out_of_sync: usize,
    pub maps: Vec<MapStatus>,
    pub bgp: Vec<BgpSessionStatus>,
}

/// The addresses of one family in a pool, by its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolReading {
    pub pool: String,
    /// `ipv4` or `ipv6`.
    pub family: &'static str,
    pub used: u128,
    pub available: u128,
}

/// A VIP's counters on this node, since the programs were pinned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VipReading {
    pub address: IpAddr,
    /// Direction (`forwarded`, `delivered`, `replied`), packets and bytes.
    pub traffic: [(&'static str, u64, u64); 3],
    /// ARP requests and neighbour solicitations that were answered.
    pub answers: u64,
    pub dropped: u64,
}

/// Labels of a request to the API server.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Request {
    /// HTTP method, in capitals.
    pub method: String,
    /// HTTP status code of the response, or `none` without one.
    pub code: String,
}

/// Labels of a datagram that the peer port received.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Datagram {
    /// `accepted`, or why the agent dropped it.
    pub result: &'static str,
}

/// Labels of a change of leader.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Takeover {
    /// Why this node took the VIP over.
    pub reason: &'static str,
}

/// The registry, and the metrics that are updated as things happen.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    readings: Arc<Mutex<Readings>>,
    pub plan_seconds: Histogram,
    pub allocation_seconds: Histogram,
    pub apply_seconds: Histogram,
    api_requests: Family<Request, Counter>,
    peer_datagrams: Family<Datagram, Counter>,
    takeovers: Family<Takeover, Counter>,
    takeover_seconds: Histogram,
    /// Unix time when the maps last held a plan based on the complete state.
    pub last_sync: Gauge<f64, AtomicU64>,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("announcer");
        let readings = Arc::<Mutex<Readings>>::default();
        // 50 us to 1.6 s.
        let durations = || Histogram::new(exponential_buckets(0.000_05, 2.0, 16));
        let [plan_seconds, allocation_seconds, apply_seconds] = [(); 3].map(|()| durations());
        let takeover_seconds = Histogram::new(exponential_buckets(0.001, 2.0, 17));
        let api_requests = Family::<Request, Counter>::default();
        let peer_datagrams = Family::<Datagram, Counter>::default();
        let takeovers = Family::<Takeover, Counter>::default();
        // Prometheus sees no increase in a series that begins with 1.
        for reason in
            [Reason::Vacant, Reason::HolderDead, Reason::HolderIneligible, Reason::HolderOverloaded, Reason::FailBack]
        {
            drop(takeovers.get_or_create(&Takeover { reason: reason.name() }));
        }
        let last_sync = Gauge::default();
        registry.register_with_unit(
            "plan",
            "Time to decide who leads each VIP and how traffic is forwarded",
            Unit::Seconds,
            plan_seconds.clone(),
        );
        let help = "Time to decide which Service gets which address";
        registry.register_with_unit("allocation", help, Unit::Seconds, allocation_seconds.clone());
        registry.register_with_unit("apply", "Time to write the BPF maps", Unit::Seconds, apply_seconds.clone());
        let help = "VIPs that this node has taken over, by the reason";
        registry.register("takeovers", help, takeovers.clone());
        let help = "Time until this node answers for a VIP of another: since that fell silent if it died, else since the decision";
        registry.register_with_unit("takeover", help, Unit::Seconds, takeover_seconds.clone());
        registry.register(
            "api_requests",
            "Requests to the API server, by method and status code",
            api_requests.clone(),
        );
        registry.register(
            "peer_datagrams",
            "Datagrams received from other agents, by whether they were accepted or why they were dropped",
            peer_datagrams.clone(),
        );
        registry.register_with_unit(
            "last_complete_sync_timestamp",
            "Unix time when the BPF maps last matched the cluster's complete state",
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
            api_requests,
            peer_datagrams,
            takeovers,
            takeover_seconds,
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

    /// Counts a datagram that the peer port received.
    pub fn peer_datagram(&self, taken: Result<(), Refused>) {
        let result = taken.err().map_or("accepted", Refused::name);
        self.peer_datagrams.get_or_create(&Datagram { result }).inc();
    }

    /// Counts a VIP that this node answers for since now, `took` after that became necessary.
    pub fn takeover(&self, reason: Reason, took: Duration) {
        self.takeovers.get_or_create(&Takeover { reason: reason.name() }).inc();
        // New addresses would hide the failovers.
        if reason != Reason::Vacant {
            self.takeover_seconds.observe(took.as_secs_f64());
        }
    }

    /// Records that the maps now match the complete state.
    pub fn record_sync(&self) {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or(Duration::ZERO);
        self.last_sync.set(now.as_secs_f64());
    }

    /// Writes all metrics as OpenMetrics text, those of the datapath from `readings`.
    ///
    /// # Errors
    /// The encoder fails, for which no case is known.
    pub fn encode(&self, readings: Readings) -> Result<String, std::fmt::Error> {
        *self.readings.lock().unwrap_or_else(PoisonError::into_inner) = readings;
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

/// Encodes the latest readings.
#[derive(Debug)]
struct ReadingsCollector(Arc<Mutex<Readings>>);

/// Names and values of labels.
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
        counters(encoder, ("packets", "Packets seen by the BPF programs, by outcome"), outcomes)?;
        let traffic = || {
            readings.vips.iter().flat_map(|vip| {
                vip.traffic.iter().map(|(direction, packets, bytes)| {
                    let labels = Labels([("vip", vip.address.to_string()), ("direction", (*direction).to_owned())]);
                    (labels, *packets, *bytes)
                })
            })
        };
        let packets = traffic().map(|(labels, packets, _)| (labels, packets));
        counters(encoder, ("vip_packets", "Packets of a VIP on this node"), packets)?;
        counters(encoder, ("vip_bytes", "Bytes of a VIP on this node"), traffic().map(|(labels, _, b)| (labels, b)))?;
        let per_vip = |value: fn(&VipReading) -> u64| {
            readings.vips.iter().map(move |vip| (Labels([("vip", vip.address.to_string())]), value(vip)))
        };
        counters(
            encoder,
            ("vip_arp_answers", "ARP requests and neighbour solicitations answered for a VIP"),
            per_vip(|vip| vip.answers),
        )?;
        counters(encoder, ("vip_dropped", "Packets to a VIP that were dropped"), per_vip(|vip| vip.dropped))?;
        gauge(encoder, "vips", "VIPs in the cluster", readings.vips.len())?;
        gauge(encoder, "vips_led", "VIPs that this node leads", readings.vips_led)?;
        let help = "VIPs that no node announces, by reason; alert when it stays above 0";
        let mut metric = encoder.encode_descriptor("vips_without_leader", help, None, MetricType::Gauge)?;
        for (reason, count) in &readings.vips_without_leader {
            let labels = Labels([("reason", (*reason).to_owned())]);
            ConstGauge::new(i64::try_from(*count).unwrap_or(i64::MAX)).encode(metric.encode_family(&labels)?)?;
        }
        gauge(encoder, "services", "Services that announcer serves", readings.services)?;
        gauge(encoder, "endpoints", "Endpoints of the Services that announcer serves", readings.endpoints)?;
        type Reading = fn(&BgpSessionStatus) -> usize;
        let sessions: [(_, _, Reading); 2] = [
            ("bgp_session_up", "Whether a router speaks BGP with this node; alert when it stays 0", |session| {
                usize::from(session.routes.is_some())
            }),
            ("bgp_routes", "Routes to this node that a router knows by BGP", |session| session.routes.unwrap_or(0)),
        ];
        for (name, help, value) in sessions {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for session in &readings.bgp {
                let labels = Labels([("session", session.name.clone())]);
                ConstGauge::new(i64::try_from(value(session)).unwrap_or(i64::MAX))
                    .encode(metric.encode_family(&labels)?)?;
            }
        }
        let help = "Services that wait for an address; alert when it stays above 0";
        gauge(encoder, "services_waiting", help, readings.services_waiting)?;
        let help = "What `announcer status` shows, by severity";
        let mut metric = encoder.encode_descriptor("problems", help, None, MetricType::Gauge)?;
        for (severity, count) in readings.problems {
            let labels = Labels([("severity", severity.to_owned())]);
            ConstGauge::new(i64::try_from(count).unwrap_or(i64::MAX)).encode(metric.encode_family(&labels)?)?;
        }
        let help = "Addresses of a pool, by IP family, used by Services or free";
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
        let help = "How the BPF programs are attached to a link; occupant: another owner's XDP program, because of which tc is used";
        let mut metric = encoder.encode_descriptor("link_mode", help, None, MetricType::Gauge)?;
        for link in &readings.links {
            let labels = Labels([
                ("link", link.name.clone()),
                ("mode", link.mode.map_or("none", AttachMode::name).to_owned()),
                ("beside", link.beside.map_or("", AttachMode::name).to_owned()),
                ("occupant", link.occupant.clone().unwrap_or_default()),
            ]);
            ConstGauge::new(1_i64).encode(metric.encode_family(&labels)?)?;
        }
        let help = "Services that announcer leaves to kube-proxy or Cilium";
        let mut metric = encoder.encode_descriptor("service_kernel_path", help, None, MetricType::Gauge)?;
        for ObjectName { namespace, name } in &readings.kernel_path {
            let labels = Labels([("namespace", namespace.clone()), ("service", name.clone())]);
            ConstGauge::new(1_i64).encode(metric.encode_family(&labels)?)?;
        }
        let help = "Other hosts that use a VIP which this node leads or would lead";
        let mut metric = encoder.encode_descriptor("vip_conflict", help, None, MetricType::Gauge)?;
        for (vip, host) in &readings.conflicts {
            let labels = Labels([("vip", vip.to_string()), ("mac", host.mac.to_string()), ("link", host.link.clone())]);
            ConstGauge::new(1_i64).encode(metric.encode_family(&labels)?)?;
        }
        gauge(encoder, "peers_alive", "Other nodes whose agents answer this one", readings.peers_alive)?;
        let help = "Nodes whose Maglev tables have differed from this node's for 10 s";
        gauge(encoder, "peer_tables_out_of_sync", help, readings.peers_out_of_sync)?;
        for (name, help, value) in [
            ("map_entries", "Used entries of a BPF map", (|map| map.used) as fn(&MapStatus) -> u64),
            ("map_capacity", "Most entries that a BPF map can hold", |map| map.capacity),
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
mod tests {
    use super::*;

    #[test]
    fn every_outcome_and_vip_is_a_series() {
        let metrics = Metrics::default();
        metrics.api_request("PATCH", Some(409));
        metrics.peer_datagram(Ok(()));
        metrics.peer_datagram(Err(Refused::WrongKey));
        metrics.plan_seconds.observe(0.001);
        metrics.takeover(Reason::HolderDead, Duration::from_millis(3));
        let readings = Readings {
            outcomes: Outcome::ALL.iter().map(|outcome| (*outcome, 7)).collect(),
            vips: vec![VipReading {
                address: "192.0.2.10".parse().unwrap(),
                traffic: [("forwarded", 1, 64), ("delivered", 2, 128), ("replied", 3, 192)],
                answers: 5,
                dropped: 6,
            }],
            links: vec![LinkStatus {
                name: "eth0".to_owned(),
                mac: "02:00:00:00:00:01".parse().unwrap(),
                mtu: 1_500,
                up: true,
                mode: Some(AttachMode::Tcx),
                beside: None,
                occupant: Some("cil_xdp_entry, id 7".to_owned()),
                addresses: Vec::new(),
            }],
            vips_led: 1,
            vips_without_leader: [("no_policy", 2)].into(),
            services: 2,
            services_waiting: 1,
            problems: [("error", 1), ("warning", 0)],
            pools: vec![PoolReading { pool: "lan".to_owned(), family: "ipv4", used: 3, available: 27 }],
            endpoints: 3,
            kernel_path: vec![ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() }],
            conflicts: vec![(
                "192.0.2.11".parse().unwrap(),
                ConflictingHost {
                    mac: "02:00:00:00:00:09".parse().unwrap(),
                    node: "n1".to_owned(),
                    link: "eth0".to_owned(),
                },
            )],
            peers_alive: 4,
            peers_out_of_sync: 5,
            maps: vec![MapStatus { name: "FLOWS".to_owned(), used: 1, capacity: 10 }],
            bgp: vec![BgpSessionStatus { name: "home/main/router".to_owned(), routes: Some(8), error: None }],
        };
        let text = metrics.encode(readings).unwrap();
        for line in [
            "announcer_packets_total{outcome=\"arp_answered\"} 7",
            "announcer_vip_packets_total{vip=\"192.0.2.10\",direction=\"delivered\"} 2",
            "announcer_vip_bytes_total{vip=\"192.0.2.10\",direction=\"replied\"} 192",
            "announcer_vip_arp_answers_total{vip=\"192.0.2.10\"} 5",
            "announcer_link_mode{link=\"eth0\",mode=\"tcx\",beside=\"\",occupant=\"cil_xdp_entry, id 7\"} 1",
            "announcer_vips_led 1",
            "announcer_services_waiting 1",
            "announcer_problems{severity=\"error\"} 1",
            "announcer_pool_addresses{pool=\"lan\",family=\"ipv4\",state=\"free\"} 27",
            "announcer_takeovers_total{reason=\"holder_dead\"} 1",
            "announcer_takeover_seconds_count 1",
            "announcer_vips_without_leader{reason=\"no_policy\"} 2",
            "announcer_service_kernel_path{namespace=\"shop\",service=\"web\"} 1",
            "announcer_vip_conflict{vip=\"192.0.2.11\",mac=\"02:00:00:00:00:09\",link=\"eth0\"} 1",
            "announcer_map_capacity{map=\"flows\"} 10",
            "announcer_api_requests_total{method=\"PATCH\",code=\"409\"} 1",
            "announcer_plan_seconds_count 1",
            "announcer_peer_datagrams_total{result=\"accepted\"} 1",
            "announcer_peer_datagrams_total{result=\"wrong_key\"} 1",
            "announcer_peers_alive 4",
            "announcer_bgp_session_up{session=\"home/main/router\"} 1",
            "announcer_bgp_routes{session=\"home/main/router\"} 8",
            "announcer_peer_tables_out_of_sync 5",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        assert!(
            text.contains(concat!("announcer_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"} 1")),
            "{text}"
        );
    }
}
