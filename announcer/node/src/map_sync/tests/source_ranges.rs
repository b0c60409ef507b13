//! Tests that source ranges fail closed.

use std::{net::Ipv4Addr, sync::Arc};

use announcer_core::state::{
    SourceFilter,
    limits::{Limit, Resource, Scope},
};
use announcer_ebpf::abi::MAX_RANGES;
use ipnet::IpNet;

use super::*;

const CLIENTS: [[u8; 4]; 2] = [[192, 0, 2, 1], [198, 51, 100, 1]];

/// Builds a forwarding plan with Services on ports 80 and 81. Port 80 admits the /24 networks of the selected
/// [`CLIENTS`], or has no source ranges if `clients` is empty.
fn restricted(clients: &[usize]) -> Forwarding {
    let mut plan = plan(&[Pods(80, 1, 1), Pods(81, 1, 1)]);
    let ranges = clients.iter().map(|at| IpNet::new(CLIENTS[*at].into(), 24).unwrap().trunc());
    Arc::make_mut(plan.services.get_mut(&frontend(80)).unwrap()).ranges =
        (!clients.is_empty()).then(|| SourceFilter::allow(ranges));
    plan
}

/// Builds the plan of [`restricted`] with a deny list.
fn denying(clients: &[usize]) -> Forwarding {
    let mut plan = restricted(clients);
    Arc::make_mut(plan.services.get_mut(&frontend(80)).unwrap()).ranges.as_mut().unwrap().is_deny_list = true;
    plan
}

fn admitted(agent: &Agent) -> [bool; 2] {
    let (entry, kernel) = (agent.entry(80), agent.fake.0.borrow());
    CLIENTS.map(IpAddr::from).map(|client| {
        entry.flags & SERVICE_SOURCE_RANGES == 0
            || kernel.ranges.iter().any(|(group, range)| *group == entry.range_group() && range.contains(&client))
                != entry.has_deny_list()
    })
}

#[test]
fn source_ranges_are_programmed_in_passthrough_mode() {
    let (mut agent, mut plan) = (Agent::new(), restricted(&[1]));
    let passthrough = Some(announcer_core::state::Passthrough::NoNode);
    Arc::make_mut(plan.services.get_mut(&frontend(80)).unwrap()).passthrough = passthrough;
    agent.apply(&plan);
    assert_eq!(admitted(&agent), [false, true]);
}

#[test]
fn source_ranges_fail_closed_while_their_bpf_map_is_full() {
    for (before, after, while_full, finally) in
        [(&[][..], &[1][..], [false, false], [false, true]), (&[0], &[0, 1], [true, false], [true, true])]
    {
        let mut agent = Agent::new();
        let filled = |clients: &[usize]| {
            let mut plan = restricted(clients);
            let hosts = (before.len() as u32..MAX_RANGES / 8 * 7).map(|n| IpNet::from(IpAddr::from(Ipv4Addr::from(n))));
            Arc::make_mut(plan.services.get_mut(&frontend(81)).unwrap()).ranges = Some(SourceFilter::allow(hosts));
            plan
        };
        assert!(agent.apply(&filled(before)).refused.is_empty());
        let refused = agent.apply(&filled(after)).refused;
        assert_eq!(admitted(&agent), while_full);
        let name = &restricted(after).services[&frontend(80)].service.clone();
        assert!(matches!(refused.first(), Some(CapacityError::Full { service: Some(service), .. }) if service == name));
        // The other Service's ranges are removed. No further change is needed to use their room.
        agent.settle(&restricted(after));
        assert_eq!(admitted(&agent), finally);
    }
}

#[test]
fn all_admitted_lists_can_be_replaced_at_once() {
    let length = Limit { resource: Resource::SourceRanges, scope: Scope::Cluster }.maximum() as u32 / 2;
    let mut agent = Agent::new();
    for version in 0..2 {
        let mut plan = restricted(&[]);
        for port in [80, 81] {
            let first = (u32::from(port) << 24) + version;
            let hosts = (0..length).map(|n| IpNet::from(IpAddr::from(Ipv4Addr::from(first + 2 * n))));
            Arc::make_mut(plan.services.get_mut(&frontend(port)).unwrap()).ranges = Some(SourceFilter::allow(hosts));
        }
        assert!(agent.apply(&plan).refused.is_empty());
    }
}

#[test]
fn source_ranges_fail_closed_when_map_write_fails() {
    let plans = [restricted(&[]), restricted(&[0]), restricted(&[0, 1]), denying(&[1])];
    for (before, after) in plans.iter().flat_map(|before| [(before, restricted(&[1])), (before, denying(&[0]))]) {
        for writes in 0.. {
            let mut agent = Agent::new();
            agent.apply(before);
            // Another change, whose write precedes those of the ranges.
            let after = Forwarding { silent: true, ..after.clone() };
            agent.fake.0.borrow_mut().fails_after = Some(writes);
            let result = agent.try_apply(&after);
            assert!(!admitted(&agent)[0], "{before:?}, failure after {writes} writes");
            agent.fake.0.borrow_mut().fails_after = None;
            agent.apply(&after);
            assert_eq!(admitted(&agent), [false, true]);
            if result.is_ok() {
                break;
            }
        }
    }
}

#[test]
fn next_pass_writes_source_ranges_after_failed_write() {
    let mut agent = Agent::new();
    agent.apply(&restricted(&[0]));
    agent.fake.0.borrow_mut().fails_after = Some(0);
    assert!(agent.try_apply(&restricted(&[1])).is_err());
    agent.apply(&restricted(&[1]));
    assert_eq!(admitted(&agent), [false, true]);
}

#[test]
fn pass_for_vip_retries_refused_source_ranges() {
    let (mut agent, mut plan) = (Agent::new(), restricted(&[]));
    let hosts = (0..=MAX_RANGES).map(|n| IpNet::from(IpAddr::from(Ipv4Addr::from(2 * n))));
    Arc::make_mut(plan.services.get_mut(&frontend(80)).unwrap()).ranges = Some(SourceFilter::allow(hosts));
    let refused = agent.apply(&plan).refused;
    assert!(!refused.is_empty());
    assert_eq!(agent.apply_vips(&plan, &[VIP].into()).refused, refused);
}

#[test]
fn deny_list_is_empty_allow_list_for_datapath_without_deny_flag() {
    let mut agent = Agent::new();
    agent.apply(&denying(&[0]));
    assert_eq!(admitted(&agent), [false, true]);
    let (entry, kernel) = (agent.entry(80), agent.fake.0.borrow());
    assert_eq!(kernel.ranges.len(), 1);
    assert!(kernel.ranges.iter().all(|(group, _)| *group != entry.source_ranges));
}

#[test]
fn adopted_deny_list_is_kept_while_in_use_despite_duplicate() {
    // The agent exits before it has removed an unused copy. The fake checks after each write that used groups exist.
    let mut agent = Agent::new();
    agent.apply(&denying(&[0]));
    let (group, range) = *agent.fake.0.borrow().ranges.first().unwrap();
    agent.fake.0.borrow_mut().ranges.insert((group + 1, range));
    agent.restart();
    for _ in 0..2 {
        agent.wait(Duration::from_secs(2));
        agent.apply(&denying(&[0]));
        assert_eq!(admitted(&agent), [false, true]);
    }
    assert_eq!(agent.fake.0.borrow().ranges.len(), 1);
}

#[test]
fn entry_that_cannot_be_removed_admits_no_client() {
    let mut agent = Agent::new();
    agent.apply(&denying(&[0]));
    agent.fake.0.borrow_mut().fails_after = Some(0);
    assert!(agent.try_apply(&plan(&[Pods(81, 1, 1)])).is_err());
    assert_eq!(admitted(&agent), [false, false]);
}
