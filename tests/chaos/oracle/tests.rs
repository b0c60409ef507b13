use std::{net::IpAddr, ops::Range, time::Duration};

use announcer_schedule::{Fault, NodeId, Watch};
use rstest::rstest;

use super::{Oracle, check};
use crate::{
    chaos::{
        generate,
        history::{
            Assignment, Client, Connection, Effect, Endpoint, Episode, History, LeaseSample, NodeNumber, Outcome,
            Request, Resource, Service, UNFINISHED, View, node_number,
        },
    },
    support::cluster::pool_address,
};

const N1: NodeId = 0;
const N2: NodeId = 1;
const N3: NodeId = 2;
const ONLY_ON_N2: Service = 1;
const EVERYWHERE: Service = 3;
/// The Service with pods on n2 and n3.
const PAIR: Service = 4;

const POWER_LOSS: Fault = Fault::PowerLoss(N2);
const REMOVED: Fault = Fault::EvictPods(PAIR, N2);

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns a history of three nodes in which the faults last from 10 s to 30 s. Changes to pods are then undone.
fn history(faults: &[Fault]) -> History {
    let services = generate::services(3);
    let mut endpoints = Vec::new();
    for (service, spec) in services.iter().enumerate() {
        for id in [N1, N2, N3] {
            let node = node_number(id);
            if faults.contains(&Fault::EvictPods(service, id)) {
                endpoints.extend([secs(0)..secs(10), secs(30)..UNFINISHED].map(|listed| Endpoint {
                    service,
                    node,
                    listed,
                }));
            } else if faults.contains(&Fault::AddPod(service, id)) {
                endpoints.push(Endpoint { service, node, listed: secs(10)..secs(30) });
            } else if spec.pods.contains(&id) {
                endpoints.push(Endpoint { service, node, listed: secs(0)..UNFINISHED });
            }
        }
    }
    let episodes = faults.iter().map(|fault| episode(10..30, *fault)).collect();
    History { nodes: 3, services, endpoints, episodes, ..History::default() }
}

fn episode(seconds: Range<u64>, fault: Fault) -> Episode {
    Episode { during: secs(seconds.start)..secs(seconds.end), effect: Effect::of(fault) }
}

/// Adds requests with the given outcome to the history, one for each second in the range `seconds`.
fn send(history: &mut History, service: Service, client: Client, seconds: Range<u64>, outcome: Outcome) {
    history.traffic.requests.extend(seconds.map(|second| Request { sent: secs(second), service, client, outcome }));
}

fn connection(node: NodeNumber) -> Connection {
    Connection { service: PAIR, port: 40_000, node, opened: secs(1), stalls: Vec::new(), broken: None }
}

fn violated(history: &History) -> Vec<Oracle> {
    check(history).into_iter().map(|violation| violation.oracle).collect()
}

#[rstest]
#[case::gap(Fault::Silence(N2), 2, true)]
#[case::power_loss_of_other_node(POWER_LOSS, 3, true)]
#[case::removal_of_other_endpoint(REMOVED, 3, true)]
#[case::power_loss(POWER_LOSS, 2, false)]
#[case::removal(REMOVED, 2, false)]
fn oracle_reports_connection_reset_unless_pod_is_gone(
    #[case] fault: Fault,
    #[case] node: NodeNumber,
    #[case] is_violation: bool,
) {
    let mut history = history(&[fault]);
    history.traffic.connections.push(Connection { broken: Some(secs(31)), ..connection(node) });
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::NoReset)));
}

#[test]
fn oracle_reports_reset_of_connection_opened_after_node_rebooted() {
    let mut history = history(&[POWER_LOSS]);
    history.traffic.connections.push(Connection { opened: secs(35), broken: Some(secs(40)), ..connection(2) });
    assert_eq!(violated(&history), [Oracle::NoReset]);
}

#[rstest]
#[case::backoff_after_gap(Fault::Silence(N2), 60, false)]
#[case::hang_after_gap(Fault::Silence(N2), 70, true)]
#[case::failover(Fault::Silence(N1), 20, false)]
#[case::no_failover(Fault::Silence(N1), 29, true)]
#[case::split(Fault::Split(N1, N2), 40, false)]
#[case::late_reset_after_reboot(POWER_LOSS, 70, false)]
#[case::no_reset_after_reboot(POWER_LOSS, 90, true)]
fn stalled_connection_must_resume_at_first_retransmission_after_fault(
    #[case] fault: Fault,
    #[case] end: u64,
    #[case] is_violation: bool,
) {
    let (mut history, mut connection) = (history(&[fault]), connection(2));
    connection.stalls.push(secs(10)..secs(end));
    history.traffic.connections.push(connection);
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::ConnectionResumes)));
}

#[rstest]
#[case::unreachable_endpoint(Fault::Silence(N2), true)]
#[case::removed_endpoint(Fault::EvictPods(ONLY_ON_N2, N2), false)]
fn oracle_reports_rejected_connection_if_service_has_endpoint(#[case] fault: Fault, #[case] is_violation: bool) {
    let mut history = history(&[fault]);
    send(&mut history, ONLY_ON_N2, Client::Tcp, 11..12, Outcome::Rejected);
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::NoRejection)));
}

#[rstest]
#[case::within_deadline(&[Fault::Silence(N2)], 10..16, false)]
#[case::after_deadline(&[Fault::Silence(N2)], 10..22, true)]
#[case::single_loss(&[], 20..21, false)]
#[case::api_outage(&[Fault::ApiHang], 10..14, true)]
#[case::no_reachable_endpoint(&[Fault::Silence(N2), Fault::Unplug(N3)], 10..36, false)]
#[case::after_healing(&[Fault::Silence(N2), Fault::Unplug(N3)], 10..42, true)]
#[case::one_agent_left(&[Fault::Silence(N2), Fault::StallAgent(N1)], 10..30, true)]
#[case::no_agent_left(&[Fault::Silence(N2), Fault::StallAgent(N1), Fault::StopAgent(N3)], 10..30, false)]
#[case::loss_within_deadline(&[Fault::Loss(N1, 30)], 10..20, false)]
#[case::loss_after_deadline(&[Fault::Loss(N1, 30)], 10..30, true)]
#[case::loss_at_endpoint(&[Fault::Loss(N2, 30)], 10..30, false)]
#[case::slight_loss(&[Fault::Loss(N1, 10)], 10..30, false)]
#[case::split(&[Fault::Split(N1, N2)], 10..30, true)]
#[case::split_without_relay(&[Fault::Split(N1, N2), Fault::Silence(N3)], 10..30, false)]
fn oracle_reports_prolonged_request_loss_if_failover_is_possible(
    #[case] faults: &[Fault],
    #[case] lost: Range<u64>,
    #[case] is_violation: bool,
) {
    let mut history = history(faults);
    send(&mut history, PAIR, Client::Tcp, lost, Outcome::Lost);
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::RequestsSucceed)));
}

#[rstest]
#[case::never_added(5, true)]
#[case::added(15, false)]
fn response_must_come_from_pod_that_is_service_endpoint(#[case] at: u64, #[case] is_violation: bool) {
    let mut history = history(&[Fault::AddPod(PAIR, N1)]);
    send(&mut history, PAIR, Client::Tcp, at..at + 1, Outcome::Answered(1));
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::OnlyEndpointsAnswer)));
}

#[rstest]
#[case::returns(Fault::Silence(N2), 10..33, false)]
#[case::stays_on_fallback(Fault::Silence(N2), 10..60, true)]
#[case::spurious_suspicion(Fault::Silence(N2), 50..52, false)]
#[case::moves_without_reason(Fault::Silence(N1), 10..60, true)]
#[case::power_loss(POWER_LOSS, 10..60, false)]
#[case::removal(REMOVED, 10..60, false)]
#[case::new_binding_after_power_loss(POWER_LOSS, 10..50, true)]
fn udp_flow_must_return_to_original_pod_after_fault_ends(
    #[case] fault: Fault,
    #[case] moved: Range<u64>,
    #[case] is_violation: bool,
) {
    let mut history = history(&[fault]);
    for (seconds, node) in [(0..moved.start, 2), (moved.clone(), 3), (moved.end..60, 2)] {
        send(&mut history, PAIR, Client::Udp(40_000), seconds, Outcome::Answered(node));
    }
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::BindingReturns)));
}

/// Nodes 1 and 3 fail from 100 s, and the flow then moves from node 2 to node 1.
#[rstest]
#[case::began_in_healthy_cluster(0, true)]
#[case::began_during_outage(15, false)]
fn only_flow_that_began_in_healthy_cluster_must_survive_two_outages(#[case] began: u64, #[case] is_violation: bool) {
    let mut history = history(&[Fault::Silence(N3)]);
    history.episodes.extend([Fault::Silence(N1), Fault::Silence(N3)].map(|fault| episode(100..101, fault)));
    send(&mut history, EVERYWHERE, Client::Udp(40_000), began..100, Outcome::Answered(2));
    send(&mut history, EVERYWHERE, Client::Udp(40_000), 102..120, Outcome::Answered(1));
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::BindingReturns)));
}

#[rstest]
#[case::before_relist(Fault::StallWatch(N1, Watch::EndpointSlices), 20, false)]
#[case::after_relist(Fault::StallWatch(N1, Watch::EndpointSlices), 26, true)]
#[case::without_api_server(Fault::CutApi(N1), 26, false)]
fn removed_endpoint_must_get_no_new_connection(#[case] fault: Fault, #[case] at: u64, #[case] is_violation: bool) {
    let mut history = history(&[fault, REMOVED]);
    send(&mut history, PAIR, Client::Tcp, at..at + 1, Outcome::Answered(2));
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::OnlyEndpointsAnswer)));
}

#[rstest]
#[case::without_pod(N1, true)]
#[case::with_pod(N3, false)]
fn powered_off_node_delays_resets_only_for_its_own_services(#[case] node: NodeId, #[case] is_violation: bool) {
    let (mut history, mut connection) = (history(&[POWER_LOSS]), connection(2));
    history.episodes.push(episode(5..100, Fault::PowerLoss(node)));
    connection.stalls.push(secs(10)..secs(100));
    history.traffic.connections.push(connection);
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::ConnectionResumes)));
}

#[rstest]
#[case::failover(&[Fault::Unplug(N1)], 1, false)]
#[case::former_leader_returns(&[Fault::Unplug(N1)], 14, true)]
#[case::absent_agent(&[Fault::StopAgent(N1)], 1, true)]
#[case::absent_agent_misses_change(&[Fault::StopAgent(N1), Fault::AddPod(PAIR, N1)], 1, false)]
fn passthrough_connection_may_break_only_if_its_leader_must_change(
    #[case] faults: &[Fault],
    #[case] opened: u64,
    #[case] is_violation: bool,
) {
    let mut history = history(faults);
    history.services[PAIR].is_passthrough = true;
    history.traffic.connections.push(Connection { opened: secs(opened), broken: Some(secs(31)), ..connection(2) });
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::NoReset)));
}

#[rstest]
#[case::changed(PAIR, true)]
#[case::unchanged(EVERYWHERE, false)]
fn leader_without_agent_must_lose_vip_of_changed_service(#[case] service: Service, #[case] is_violation: bool) {
    let mut history = history(&[REMOVED]);
    history.episodes.push(episode(5..100, Fault::StopAgent(N1)));
    history.leases.push(LeaseSample { at: secs(50), service, holder: 1, term: 1 });
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::OutdatedLeaderReplaced)));
}

#[rstest]
#[case::at_limits(3, 90, None)]
#[case::moves(4, 90, Some(Oracle::BoundedMoves))]
#[case::writes(3, 91, Some(Oracle::BoundedWrites))]
fn leader_changes_and_api_writes_are_bounded(
    #[case] last_term: u64,
    #[case] api_writes: u64,
    #[case] expected: Option<Oracle>,
) {
    let leases =
        [(0, 1), (10, last_term)].map(|(at, term)| LeaseSample { at: secs(at), service: PAIR, holder: 1, term });
    let history = History { max_moves: Some(2), leases: leases.into(), api_writes, ..history(&[]) };
    assert_eq!(violated(&history), Vec::from_iter(expected));
}

fn vip(number: u8) -> IpAddr {
    pool_address(number).into()
}

/// Returns a history that ends with two healthy nodes, of which n1 is the leader of the only VIP.
fn healed() -> History {
    let view = |node: &str, announced| View {
        node: node.to_owned(),
        up: vec!["n1".to_owned(), "n2".to_owned()],
        out_of_sync: Vec::new(),
        leaders: [(vip(0), "n1".to_owned())].into(),
        announced,
    };
    let assignment = Assignment { at: secs(0), addresses: [("web".to_owned(), vip(0))].into() };
    History { views: vec![view("n1", vec![vip(0)]), view("n2", vec![])], assignments: vec![assignment], ..history(&[]) }
}

#[rstest]
#[case::healthy(|_: &mut [View]| (), None)]
#[case::split_brain(|views: &mut [View]| views[1].announced.push(vip(0)), Some(Oracle::OneLeader))]
#[case::unannounced(|views: &mut [View]| views[0].announced.clear(), Some(Oracle::OneLeader))]
#[case::disagreement(|views: &mut [View]| views[1].leaders.clear(), Some(Oracle::OneLeader))]
#[case::suspect(|views: &mut [View]| views[0].up.truncate(1), Some(Oracle::AllNodesUp))]
#[case::tables(|views: &mut [View]| views[0].out_of_sync.push("n2".to_owned()), Some(Oracle::TablesInSync))]
fn agents_must_converge_after_faults_end(#[case] change: fn(&mut [View]), #[case] expected: Option<Oracle>) {
    let mut history = healed();
    change(&mut history.views);
    assert_eq!(violated(&history), Vec::from_iter(expected));
}

#[rstest]
#[case::distinct(0, 1, None)]
#[case::duplicate(0, 0, Some(Oracle::UniqueAddresses))]
#[case::changed(2, 1, Some(Oracle::StableAddresses))]
fn oracle_reports_duplicate_or_changed_service_ips(
    #[case] web: u8,
    #[case] extra: u8,
    #[case] expected: Option<Oracle>,
) {
    let mut history = healed();
    let addresses = [("web".to_owned(), vip(web)), ("extra".to_owned(), vip(extra))].into();
    history.assignments.push(Assignment { at: secs(20), addresses });
    assert_eq!(violated(&history), Vec::from_iter(expected));
}

#[rstest]
#[case::leak(|sample| 30 + sample / 2, true)]
#[case::plateau(|sample: u64| 30 + 4 * sample.min(20), false)]
#[case::spikes(|sample| if sample > 90 { 500 } else { 30 }, false)]
fn only_sustained_growth_in_resource_usage_fails_soak_test(#[case] usage: fn(u64) -> u64, #[case] is_violation: bool) {
    let mut history = history(&[]);
    history.usage.insert(Resource::Descriptors, (0..100).map(usage).collect());
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::NoGrowth)));
}

#[rstest]
#[case::one_leaked(|sample| 9 + u64::from(sample > 50), true)]
#[case::temporary(|sample| 9 + sample % 3, false)]
fn single_leaked_lease_fails_soak_test(#[case] usage: fn(u64) -> u64, #[case] is_violation: bool) {
    let mut history = history(&[]);
    history.usage.insert(Resource::Leases, (0..100).map(usage).collect());
    assert_eq!(violated(&history), Vec::from_iter(is_violation.then_some(Oracle::NoGrowth)));
}
