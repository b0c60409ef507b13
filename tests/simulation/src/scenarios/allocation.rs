//! IP allocation over time: pool edits, re-created Services and allocator restarts.

use std::{net::IpAddr, time::Duration};

use announcer_core::{
    health::assess,
    ipam::{EventSeverity, EventSubject},
    names,
    problem::ProblemKind,
    state::{
        AllocatorLease, Block, Endpoint, Family, FamilyPolicy, Lease, ObjectName, Pool, Protocol, Selector, Service,
        ServicePort,
    },
    status_reason::StatusReason,
};
use announcer_schedule::{Fault, NodeId, Watch, node_name};
use ipnet::IpNet;

use super::{
    cluster::{Cluster, THREE_NODES, TIMEOUT},
    scenarios,
};
use crate::{api::MAIN, kubernetes::PORT, node::Node, world::STEP};

/// A simulated cluster with one node. Its default IP pool, [`MAIN`], ranges from 192.0.2.100 to 192.0.2.199.
const ONE_NODE: &str = "cluster 1 l2 seed 1";
/// A simulated cluster whose agents cannot notice a stalled watch by comparing digests.
const KEYLESS: &str = "cluster 2 l2 keyless seed 1";
/// How long a Service keeps its old addresses after a pool change makes them invalid.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

scenarios![
    recreated_service_gets_same_ip_although_another_service_requests_it,
    splitting_and_widening_pool_leaves_services_unchanged,
    restarted_allocator_completes_assignments_and_releases_orphaned_leases,
    ip_allocation_respects_pool_priority_selector_and_address_options,
    service_keeps_its_ip_when_second_ip_family_is_added_or_removed,
    pool_change_emits_warning_events_before_reassigning_service_ips,
    late_status_write_of_former_allocator_is_rejected,
    new_allocator_that_missed_pool_keeps_its_ips,
    new_allocator_that_missed_service_keeps_its_ip,
    allocator_that_missed_restored_pool_keeps_its_ips,
    all_agents_warn_while_ips_outlast_last_pool,
    ip_mode_follows_endpoints_out_of_cluster_and_back,
];

fn ip(text: &str) -> IpAddr {
    text.parse().expect("the scenario's IP address is valid")
}

/// Parses `namespace/name`, or a name in the namespace `default`.
fn object(text: &str) -> ObjectName {
    let (namespace, name) = text.split_once('/').unwrap_or(("default", text));
    ObjectName { namespace: namespace.to_owned(), name: name.to_owned() }
}

/// Returns an IP pool with address blocks such as `10.0.0.0/24` or `10.0.0.1-10.0.0.9`. The pool has no cooldown, so
/// released addresses can be reused immediately.
fn pool(blocks: &[&str]) -> Pool {
    let block = |text: &&str| match text.split_once('-') {
        Some((first, last)) => Block { first: ip(first), last: ip(last), cidr: None },
        None => {
            let net: IpNet = text.parse().expect("the scenario's CIDR is valid");
            Block { first: net.network(), last: net.broadcast(), cidr: Some(net) }
        }
    };
    let blocks = blocks.iter().map(block).collect();
    Pool { blocks, allow_first_last: true, auto_assign: true, priority: 100, max_addresses: 1, ..Pool::default() }
}

/// Returns an IPv4 LoadBalancer Service.
fn service() -> Service {
    let ports = vec![ServicePort { name: String::new(), protocol: Protocol::Tcp, port: PORT, node_port: None }];
    let class = Some(names::CLASS.to_owned());
    Service { load_balancer: true, class, families: vec![Family::V4], ports, ..Service::default() }
}

fn annotated(key: &str, value: &str) -> Service {
    Service { annotations: [(key.to_owned(), value.to_owned())].into(), ..service() }
}

impl Cluster {
    /// Creates an IP pool, or updates its spec if it exists. A new pool gets a later creation timestamp than the
    /// existing pools.
    fn apply_pool(&mut self, name: &str, spec: Pool) {
        let api = &mut self.edit().api;
        let new = Pool { uid: name.to_owned(), created: api.log.len() as i64, ..Pool::default() };
        let Pool { uid, generation, created, conditions, counts, .. } = api.pools.get(name).cloned().unwrap_or(new);
        api.put_pool(name, Pool { uid, generation: generation + 1, created, conditions, counts, ..spec });
    }

    /// Creates a Service, or updates its spec if it exists. A new Service gets a later creation timestamp than the
    /// existing Services.
    fn apply_service(&mut self, name: &str, spec: Service) {
        let (api, name) = (&mut self.edit().api, object(name));
        let new = Service { uid: api.log.len().to_string(), created: api.log.len() as i64, ..Service::default() };
        let Service { uid, generation, created, ingress, conditions, .. } =
            api.services.get(&name).cloned().unwrap_or(new);
        api.put_service(&name, Service { uid, generation: generation + 1, created, ingress, conditions, ..spec });
    }

    fn service(&self, name: &str) -> &Service {
        &self.world.api.services[&object(name)]
    }

    fn addresses(&self, service: &str) -> Vec<IpAddr> {
        self.service(service).ingress.iter().map(|ingress| ingress.ip).collect()
    }

    /// Whether `address` has a Lease that is not marked as released.
    fn is_leased(&self, address: IpAddr) -> bool {
        self.world.api.vip_lease(address).is_some_and(|lease| lease.released_at.is_none())
    }

    /// Waits until a pending Service has an IP, and asserts that the IP is `expected`.
    #[track_caller]
    fn assert_assigned(&mut self, service: &str, expected: &str) {
        self.wait_for(&format!("{service} has an IP"), TIMEOUT, |cluster| !cluster.addresses(service).is_empty());
        assert_eq!(self.addresses(service), [ip(expected)], "the IPs of {service}");
    }

    /// Creates a Service that does not request a specific IP or pool, and asserts that it is assigned the IP
    /// `expected`.
    #[track_caller]
    fn assert_new_service_gets(&mut self, name: &str, expected: &str) {
        self.apply_service(name, service());
        self.assert_assigned(name, expected);
    }

    /// Returns the node of a two-node cluster that is not the allocator.
    fn standby(&self) -> NodeId {
        1 - self.allocator().expect("a node is the allocator")
    }

    fn make_allocator(&mut self, node: NodeId) {
        let lease = AllocatorLease { holder: Some(node_name(node)), term: 10, ..AllocatorLease::default() };
        self.edit().api.put_lease(names::ALLOCATOR_LEASE.to_owned(), Lease::Allocator(lease));
    }

    /// Asserts that a Service keeps `address` and its Lease at every step, for longer than the grace period.
    #[track_caller]
    fn assert_kept(&mut self, service: &str, address: &str) {
        let end = self.world.now + GRACE_PERIOD + TIMEOUT;
        while self.world.now < end {
            self.run_for(STEP);
            assert_eq!(self.addresses(service), [ip(address)]);
            assert!(self.is_leased(ip(address)), "the Lease of {address} was released");
        }
    }

    /// Number of Events that have warned of a pool change.
    fn pool_warnings(&self) -> usize {
        self.world.api.events.iter().filter(|event| event.reason == StatusReason::AddressReleasePending).count()
    }

    /// Waits until a Service reports why it has no IP, and returns the reason.
    #[track_caller]
    fn refusal(&mut self, service: &str) -> String {
        self.run_for(TIMEOUT);
        assert!(self.addresses(service).is_empty(), "{service} has {:?}", self.addresses(service));
        let mut conditions = self.service(service).conditions.iter();
        let failed = conditions.find(|condition| condition.kind == names::CONDITION_IPAM && !condition.status);
        failed.expect("the Service reports the failed request").reason.clone()
    }
}

/// Returns a cluster in which the Services `a`, `b` and `c` have the pool's first three addresses.
fn three_services() -> Cluster {
    let mut cluster = Cluster::start(ONE_NODE);
    for (name, address) in [("a", "192.0.2.100"), ("b", "192.0.2.101"), ("c", "192.0.2.102")] {
        cluster.assert_new_service_gets(name, address);
    }
    cluster.run_for(TIMEOUT);
    cluster
}

fn ip_mode_follows_endpoints_out_of_cluster_and_back() {
    let mut cluster = Cluster::start(ONE_NODE);
    cluster.apply_service("a", annotated(names::IP_MODE_ANNOTATION, "Proxy"));
    cluster.assert_assigned("a", "192.0.2.100");
    for (node, expected) in [(Some(node_name(0)), "Proxy"), (None, "VIP"), (Some(node_name(0)), "Proxy")] {
        let endpoint = Endpoint {
            port_name: String::new(),
            protocol: Protocol::Tcp,
            ip: ip("198.51.100.1"),
            port: PORT,
            node,
            pod: None,
            ready: true,
            serving: true,
            terminating: false,
        };
        cluster.edit().api.put_endpoints(&object("a"), vec![endpoint]);
        cluster.run_for(TIMEOUT);
        assert_eq!(cluster.service("a").ingress[0].ip_mode.as_deref(), Some(expected));
    }
}

fn recreated_service_gets_same_ip_although_another_service_requests_it() {
    const WANTED: &str = "192.0.2.107";
    let mut cluster = Cluster::start(ONE_NODE);
    cluster.apply_pool(MAIN, Pool { cooldown: 60, ..pool(&["192.0.2.100-192.0.2.199"]) });
    cluster.apply_service("bank", annotated(names::IPS_ANNOTATION, WANTED));
    cluster.assert_assigned("bank", WANTED);
    cluster.apply_service("tenant/thief", annotated(names::IPS_ANNOTATION, WANTED));
    for round in 0..50 {
        cluster.edit().api.delete_service(&object("bank"));
        // The Service returns before, while or after the allocator releases its Lease.
        cluster.run_for(Duration::from_millis(round * round));
        // It gets the same address back without requesting it.
        cluster.assert_new_service_gets("bank", WANTED);
    }
    assert_eq!(cluster.refusal("tenant/thief"), StatusReason::AlreadyAllocated.name());
}

fn splitting_and_widening_pool_leaves_services_unchanged() {
    let mut cluster = three_services();
    // The VIPs are still being assigned to their leaders.
    cluster.run_for(TIMEOUT);
    let versions = |cluster: &Cluster| ["a", "b", "c"].map(|name| cluster.service(name).resource_version.clone());
    let before = versions(&cluster);
    cluster.apply_pool(MAIN, pool(&["192.0.2.101-192.0.2.240", "192.0.2.100/32"]));
    cluster.apply_service("new", annotated(names::IPS_ANNOTATION, "192.0.2.240"));
    cluster.assert_assigned("new", "192.0.2.240");
    cluster.run_for(GRACE_PERIOD + TIMEOUT);
    assert_eq!(versions(&cluster), before);
}

/// Simulates a crash of the IP allocator after it has created the VIP Lease for Service `b` but before it has written
/// the status. Service `a` is deleted while the allocator is down.
fn restarted_allocator_completes_assignments_and_releases_orphaned_leases() {
    let mut cluster = three_services();
    cluster.begin(Fault::StopAgent(0));
    let pending = Service { ingress: Vec::new(), conditions: Vec::new(), ..cluster.service("b").clone() };
    cluster.edit().api.put_service(&object("b"), pending);
    cluster.edit().api.delete_service(&object("a"));
    assert!(cluster.is_leased(ip("192.0.2.100")));
    cluster.end(Fault::StopAgent(0));
    cluster.assert_assigned("b", "192.0.2.101");
    cluster.wait_for("the Lease of a is released", TIMEOUT, |cluster| !cluster.is_leased(ip("192.0.2.100")));
    assert_eq!(cluster.addresses("c"), [ip("192.0.2.102")]);
}

fn ip_allocation_respects_pool_priority_selector_and_address_options() {
    let mut cluster = Cluster::start(ONE_NODE);
    let small = |disabled| Pool { priority: 1, allow_first_last: false, disabled, ..pool(&["10.25.151.0/30"]) };
    cluster.apply_pool(MAIN, Pool { avoid_buggy: true, ..pool(&["10.25.151.254-10.25.152.1"]) });
    cluster.apply_pool("small", small(false));
    cluster.wait_for("the newer pool reports its address count", TIMEOUT, |cluster| {
        cluster.world.api.pools["small"].counts.is_some_and(|counts| counts.v4[0] == 2)
    });
    for (number, address) in ["10.25.151.1", "10.25.151.2", "10.25.151.254", "10.25.152.1"].into_iter().enumerate() {
        cluster.assert_new_service_gets(&format!("s{number}"), address);
    }

    // A pool that overlaps an older one allocates nothing until it is fixed.
    cluster.apply_pool("twin", pool(&["10.25.151.0/28"]));
    cluster.wait_for("the newer pool names the one that it overlaps", TIMEOUT, |cluster| {
        let mut conditions = cluster.world.api.pools["twin"].conditions.iter();
        conditions.any(|one| one.kind == names::CONDITION_POOL_CONFLICT && one.status && one.message.contains("small"))
    });
    cluster.apply_service("waits", service());
    cluster.refusal("waits");
    cluster.apply_pool("twin", pool(&["10.25.153.0/30"]));
    cluster.assert_assigned("waits", "10.25.153.0");

    // A disabled pool allocates nothing new, and its assignments survive an allocator restart.
    cluster.apply_pool("small", small(true));
    cluster.edit().api.delete_service(&object("s1"));
    cluster.restart_agents(&[0]);
    cluster.assert_new_service_gets("new", "10.25.153.1");
    assert_eq!(cluster.addresses("s0"), [ip("10.25.151.1")]);

    // A Service's label cannot spoof its name.
    let labels = || [(names::SELECTOR_NAME.to_owned(), "chosen".to_owned())].into();
    let selector = Selector { match_labels: labels(), ..Selector::default() };
    cluster.apply_pool("picky", Pool { selector, ..pool(&["10.25.154.0/30"]) });
    for name in ["imitator", "chosen"] {
        cluster.apply_service(name, Service { labels: labels(), ..annotated(names::POOL_ANNOTATION, "picky") });
    }
    cluster.assert_assigned("chosen", "10.25.154.0");
    assert_eq!(cluster.refusal("imitator"), StatusReason::PoolSelectorMismatch.name());
}

fn service_keeps_its_ip_when_second_ip_family_is_added_or_removed() {
    let mut cluster = Cluster::start(ONE_NODE);
    let dual_stack = |family_policy| Service { family_policy, families: vec![Family::V4, Family::V6], ..service() };
    cluster.apply_service("web", dual_stack(FamilyPolicy::PreferDualStack));
    cluster.assert_assigned("web", "192.0.2.100");
    let both = [ip("192.0.2.100"), ip("fd00::200")];
    cluster.apply_pool("v6", pool(&["fd00::200-fd00::2ff"]));
    cluster.wait_for("the Service has both IPs", TIMEOUT, |cluster| cluster.addresses("web") == both);
    cluster.apply_service("web", dual_stack(FamilyPolicy::RequireDualStack));
    cluster.run_for(TIMEOUT);
    assert_eq!(cluster.addresses("web"), both);
    cluster.apply_service("web", service());
    cluster.wait_for("the Service has only its first IP", TIMEOUT, |cluster| cluster.addresses("web") == both[..1]);
}

fn pool_change_emits_warning_events_before_reassigning_service_ips() {
    let mut cluster = three_services();
    let services = ["a", "b", "c"];
    let old = services.map(|name| cluster.addresses(name)[0]);
    let earlier_events = cluster.world.api.events.len();
    cluster.apply_pool(MAIN, pool(&["192.0.2.200/30"]));
    // Transition times have a resolution of one second.
    cluster.run_for(GRACE_PERIOD - Duration::from_secs(1));
    assert_eq!(services.map(|name| cluster.addresses(name)), old.map(|ip| vec![ip]), "during the grace period");
    cluster.run_for(TIMEOUT);
    for (service, old) in services.into_iter().zip(old) {
        let [new] = cluster.addresses(service)[..] else { panic!("{service} has {:?}", cluster.addresses(service)) };
        assert!((ip("192.0.2.200")..=ip("192.0.2.203")).contains(&new), "{service} has {new}");
        assert!(!cluster.is_leased(old), "the Lease of {old} was not released");
        let is_about_service =
            |subject: &_| matches!(subject, EventSubject::Service { name, .. } if name.name == service);
        let events = cluster.world.api.events[earlier_events..].iter();
        let events: Vec<_> = events.filter(|event| is_about_service(&event.subject)).collect();
        let position = |reason, ips: &[IpAddr]| {
            let names_ips = |note: &str| ips.iter().all(|ip| note.contains(&ip.to_string()));
            let found = events.iter().position(|event| event.reason == reason && names_ips(&event.note));
            found.unwrap_or_else(|| panic!("no Event {reason:?} names {ips:?}: {events:#?}"))
        };
        let warning = position(StatusReason::AddressReleasePending, &[old, new]);
        assert_eq!(events[warning].severity, EventSeverity::Warning);
        assert!(warning < position(StatusReason::AddressReleased, &[old]));
        assert!(warning < position(StatusReason::AddressAssigned, &[new]));
    }
}

/// The allocator loses the API server with a status write on its way, and the next one gives the IP to another Service.
fn late_status_write_of_former_allocator_is_rejected() {
    const FIRST: &str = "192.0.2.150";
    const SECOND: &str = "192.0.2.151";
    let mut cluster = Cluster::start(THREE_NODES);
    cluster.apply_service("a", annotated(names::IPS_ANNOTATION, FIRST));
    cluster.assert_assigned("a", FIRST);
    cluster.run_for(TIMEOUT);
    let former = cluster.allocator().expect("a node is the allocator");

    let pending = Service { ingress: Vec::new(), conditions: Vec::new(), ..cluster.service("a").clone() };
    cluster.edit().api.put_service(&object("a"), pending);
    // The agent plans the write 15 ms after this event.
    let deadline = cluster.world.now + TIMEOUT;
    while !cluster.state(former).objects.services[&object("a")].ingress.is_empty() {
        assert!(cluster.world.now < deadline, "the allocator has not received the empty status");
        cluster.run_for(STEP);
    }
    cluster.begin(Fault::CutApi(former));
    cluster.apply_service("a", annotated(names::IPS_ANNOTATION, SECOND));
    cluster.apply_service("b", annotated(names::IPS_ANNOTATION, FIRST));
    cluster.wait_for("the next allocator has assigned both IPs", 6 * TIMEOUT, |cluster| {
        cluster.addresses("a") == [ip(SECOND)] && cluster.addresses("b") == [ip(FIRST)]
    });
    let agent = cluster.world.nodes[former].agent.as_ref().expect("the node has an agent");
    assert!(agent.api.is_writing_allocation(), "no write is on its way");

    cluster.end(Fault::CutApi(former));
    let end = cluster.world.now + TIMEOUT;
    while cluster.world.now < end {
        cluster.run_for(STEP);
        assert_eq!(cluster.addresses("a"), [ip(SECOND)]);
    }
}

fn new_allocator_that_missed_pool_keeps_its_ips() {
    let mut cluster = Cluster::start(KEYLESS);
    let standby = cluster.standby();
    cluster.begin(Fault::StallWatch(standby, Watch::Pools));
    cluster.apply_pool("new", pool(&["192.0.2.20/32"]));
    cluster.apply_service("web", annotated(names::POOL_ANNOTATION, "new"));
    cluster.assert_assigned("web", "192.0.2.20");
    cluster.run_for(TIMEOUT);
    assert!(!cluster.state(standby).objects.pools.contains_key("new"), "the watch has not stalled");
    cluster.make_allocator(standby);
    cluster.assert_kept("web", "192.0.2.20");
    assert_eq!((cluster.allocator(), cluster.pool_warnings()), (Some(standby), 0));
}

fn new_allocator_that_missed_service_keeps_its_ip() {
    let mut cluster = Cluster::start(KEYLESS);
    let standby = cluster.standby();
    cluster.begin(Fault::StallWatch(standby, Watch::Services));
    cluster.assert_new_service_gets("web", "192.0.2.100");
    cluster.run_for(TIMEOUT);
    assert!(cluster.state(standby).objects.services.is_empty(), "the watch has not stalled");
    cluster.make_allocator(standby);
    cluster.assert_kept("web", "192.0.2.100");
    assert_eq!(cluster.allocator(), Some(standby));
}

/// The watch stalls during the grace period.
fn allocator_that_missed_restored_pool_keeps_its_ips() {
    let mut cluster = three_services();
    cluster.apply_pool("other", pool(&["192.0.2.20/30"]));
    cluster.edit().api.delete_pool(MAIN);
    cluster.wait_for("all Services are warned", TIMEOUT, |cluster| cluster.pool_warnings() >= 3);
    cluster.run_for(TIMEOUT);
    cluster.begin(Fault::StallWatch(0, Watch::Pools));
    cluster.apply_pool(MAIN, pool(&["192.0.2.100-192.0.2.199"]));
    cluster.assert_kept("a", "192.0.2.100");
    assert!(cluster.state(0).objects.pools.contains_key(MAIN), "the pools were not listed");
}

fn all_agents_warn_while_ips_outlast_last_pool() {
    let warnings = |cluster: &Cluster| {
        let warns = |node: &&Node| {
            let agent = node.agent.as_ref().expect("the node has an agent");
            let health = assess(agent.driver.state(), agent.moment(node.uptime(cluster.world.now)));
            health.findings.iter().any(|finding| finding.problem.kind == ProblemKind::PoolMissing)
        };
        cluster.world.nodes.iter().filter(warns).count()
    };
    let mut cluster = Cluster::start(THREE_NODES);
    let main = cluster.world.api.pools[MAIN].clone();
    cluster.edit().api.delete_pool(MAIN);
    cluster.wait_for("all agents show the warning", TIMEOUT, |cluster| warnings(cluster) == 3);
    cluster.edit().api.put_pool(MAIN, main);
    cluster.wait_for("no agent shows the warning", TIMEOUT, |cluster| warnings(cluster) == 0);
}
