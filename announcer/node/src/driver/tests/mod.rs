use announcer_core::{
    hook_selection::Constraints,
    problem::ProblemKind,
    state::{
        AttachMode, CiliumSettings, CiliumXdp, Family, Lease, Link, LinkReport, Mac, Node, NodeReport, ObjectName,
        Service, VipLease, WatchUpdate::Replace, event::LinkTable,
    },
};

use super::*;
use crate::map_sync::{MemoryJournal, MemoryStore};

/// A node that records the driver's actions.
#[derive(Debug, Default)]
struct Recorder {
    now: Moment,
    actions: Vec<Action>,
    probe_keys: [[u64; 2]; 2],
    /// The interfaces on which attaching fails.
    broken_links: Vec<&'static str>,
}

impl Platform for Recorder {
    type Store = MemoryStore;

    fn now(&self) -> Moment {
        self.now
    }

    fn uptime(&self) -> Duration {
        self.now.0
    }

    fn unix_time(&self) -> Duration {
        self.now.0
    }

    fn perform(&mut self, action: Action, _: &ClusterState) {
        self.actions.push(action);
    }

    fn probe_keys(&self) -> [[u64; 2]; 2] {
        self.probe_keys
    }

    fn attach(
        &mut self,
        link: &Link,
        _: Constraints,
        maps: &mut MapSync<MemoryStore>,
    ) -> Result<Option<Attachment>, String> {
        if self.broken_links.contains(&link.name.as_str()) {
            return Err("no such device".to_owned());
        }
        maps.add_link(link, 0).unwrap();
        maps.set_attached(&link.name, AttachMode::Tcx).unwrap();
        Ok(Some(Attachment { mode: AttachMode::Tcx, is_waiting_for_time_slot: false, cilium_program: None }))
    }
}

/// Returns a driver that has received everything except the list of its interfaces.
fn driver() -> Driver<Recorder> {
    let settings =
        Settings { node_name: "n1".to_owned(), datapath_timeout: Duration::from_secs(600), ..Settings::default() };
    let maps = MapSync::open(MemoryStore::default(), MemoryJournal::default()).unwrap();
    let mut driver = Driver::new(settings, maps, Recorder::default());
    for event in [
        StateEvent::Cluster("uid".to_owned()),
        StateEvent::Cilium(CiliumSettings { xdp: CiliumXdp::Unused, ..CiliumSettings::default() }),
        StateEvent::Nodes(Replace(Vec::new())),
        StateEvent::Pools(Replace(Vec::new())),
        StateEvent::Policies(Replace(Vec::new())),
        StateEvent::CiliumPools(Replace(Vec::new())),
        StateEvent::CiliumPolicies(Replace(Vec::new())),
        StateEvent::BgpClusterConfigs(Replace(Vec::new())),
        StateEvent::BgpPeerConfigs(Replace(Vec::new())),
        StateEvent::BgpAdvertisements(Replace(Vec::new())),
        StateEvent::CiliumBgpClusterConfigs(Replace(Vec::new())),
        StateEvent::CiliumBgpPeerConfigs(Replace(Vec::new())),
        StateEvent::CiliumBgpAdvertisements(Replace(Vec::new())),
        StateEvent::Leases(Replace(Vec::new())),
        StateEvent::EndpointSlices(Replace(Vec::new())),
        StateEvent::Services(Replace(Vec::new())),
    ] {
        driver.handle(Input::State(event), Moment::default());
    }
    driver
}

fn set_links(driver: &mut Driver<Recorder>, names: &[&str]) {
    let links = names.iter().map(|name| (name.to_string(), Link { name: name.to_string(), ..Link::default() }));
    let table = LinkTable { links: links.collect(), ..LinkTable::default() };
    driver.handle(Input::State(StateEvent::Links(table)), driver.agent.platform.now);
}

/// Lists `eth0`, and a VIP in its subnet for which this node is the leader.
fn add_own_vip(driver: &mut Driver<Recorder>) {
    let (name, mac, addresses) = ("eth0".to_owned(), Mac([2, 0, 0, 0, 0, 1]), vec!["192.0.2.1/24".parse().unwrap()]);
    let link = Link {
        name: name.clone(),
        index: 2,
        mac,
        mtu: 1_500,
        up: true,
        addresses: addresses.clone(),
        ..Link::default()
    };
    let links = vec![LinkReport { name, mac, mtu: 1_500, up: true, addresses, prefixes: Vec::new() }];
    let report = NodeReport { ready: true, links, ..NodeReport::default() };
    let heartbeat =
        Lease::Node { node: "n1".to_owned(), resource_version: String::new(), renew_time: String::new(), report };
    let web = ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() };
    let lease =
        VipLease { services: [web.clone()].into(), holder: Some("n1".to_owned()), term: 1, ..VipLease::default() };
    let vip = Lease::Vip { ip: [192, 0, 2, 100].into(), lease };
    for event in [
        StateEvent::Nodes(Replace(vec![("n1".to_owned(), Node { ready: true, ..Node::default() })])),
        StateEvent::Services(Replace(vec![(web, Service { load_balancer: true, ..Service::default() })])),
        StateEvent::Leases(Replace(vec![("node-n1".to_owned(), heartbeat), ("vip".to_owned(), vip)])),
        StateEvent::Links(LinkTable { links: [(link.name.clone(), link)].into(), ..LinkTable::default() }),
    ] {
        driver.handle(Input::State(event), driver.agent.platform.now);
    }
}

/// Polls after 5 s, and returns the steps that affect traffic, in order.
fn poll(driver: &mut Driver<Recorder>) -> Vec<&'static str> {
    driver.agent.platform.now.0 += Duration::from_secs(5);
    driver.poll(driver.agent.platform.now);
    let steps = driver.agent.platform.actions.drain(..).filter_map(|action| match action {
        Action::WithdrawRoutes(_) => Some("withdraw"),
        Action::RecordDuration(Stage::WriteMaps { .. }, _) => Some("maps"),
        Action::Announce { .. } => Some("announce"),
        Action::WriteHolders(_) => Some("leases"),
        Action::SetNatRules(_) => Some("nat"),
        Action::AdvertiseRoutes(_) => Some("advertise"),
        Action::WriteHeartbeatLease { .. } => Some("heartbeat"),
        _ => None,
    });
    steps.collect()
}

fn objects_with(kind: ProblemKind, driver: &Driver<Recorder>) -> Vec<String> {
    driver.problems().into_iter().filter(|problem| problem.kind == kind).map(|problem| problem.object.name).collect()
}

#[test]
fn traffic_is_attracted_only_after_initial_lists_and_map_write() {
    let mut driver = driver();
    assert!(poll(&mut driver).is_empty());
    add_own_vip(&mut driver);
    driver.maps().store().0.borrow_mut().is_failing = true;
    assert_eq!(poll(&mut driver), ["withdraw", "maps", "nat"]);
    driver.maps().store().0.borrow_mut().is_failing = false;
    assert_eq!(poll(&mut driver), ["withdraw", "maps", "announce", "leases", "nat", "advertise", "heartbeat"]);
}

#[test]
fn attach_problem_ends_when_its_interface_recovers_or_disappears() {
    let mut driver = driver();
    driver.agent.platform.broken_links = vec!["eth0", "eth1"];
    set_links(&mut driver, &["eth0", "eth1"]);
    assert_eq!(objects_with(ProblemKind::AttachFailed, &driver), ["eth0", "eth1"]);
    driver.agent.platform.broken_links = vec!["eth0"];
    poll(&mut driver);
    assert_eq!(objects_with(ProblemKind::AttachFailed, &driver), ["eth0"]);
    set_links(&mut driver, &["eth1"]);
    poll(&mut driver);
    assert!(objects_with(ProblemKind::AttachFailed, &driver).is_empty());
}

#[test]
fn peer_key_problem_ends_when_retry_succeeds() {
    let mut driver = driver();
    driver.agent.platform.probe_keys = [[1; 2]; 2];
    driver.maps().store().0.borrow_mut().fails_after = Some(0);
    poll(&mut driver);
    assert_eq!(objects_with(ProblemKind::PeerKeyUpdateFailed, &driver), ["n1"]);
    poll(&mut driver);
    assert!(objects_with(ProblemKind::PeerKeyUpdateFailed, &driver).is_empty());
}

#[test]
fn missing_allocator_is_reported_after_one_minute() {
    let mut driver = driver();
    set_links(&mut driver, &["eth0"]);
    for second in (5..=60).step_by(5) {
        poll(&mut driver);
        let report = driver.state().membership.own_report().unwrap();
        let is_reported = report.problems.iter().any(|problem| problem.kind == ProblemKind::AllocatorMissing);
        assert_eq!(is_reported, second == 60, "after {second} s");
    }
}

#[test]
fn report_lists_ip_families_with_default_route() {
    let mut driver = driver();
    let table = LinkTable { routed_families: [Family::V4].into(), ..LinkTable::default() };
    driver.handle(Input::State(StateEvent::Links(table)), driver.agent.platform.now);
    poll(&mut driver);
    assert_eq!(driver.state().membership.own_report().unwrap().routed_families, [Family::V4].into());
}
