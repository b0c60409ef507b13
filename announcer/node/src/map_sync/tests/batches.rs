//! Tests of passes that write only some VIPs.

use std::{net::Ipv4Addr, sync::Arc};

use announcer_core::state::SourceFilter;
use announcer_ebpf::abi::MAX_RANGES;
use ipnet::IpNet;
use proptest::{collection::vec, option};

use super::*;

const VIPS: u8 = 4;

fn vip(n: u8) -> IpAddr {
    [10, 25, 150, n].into()
}

/// Replaces the entry and the frontends of `vip`. A port determines its Service, so two VIPs with the same port belong
/// to one Service, and share its endpoints.
fn set_vip(to: &mut Forwarding, vip: IpAddr, pods: &[Change], ranges: Option<&SourceFilter>) {
    let new = plan(pods);
    to.vips.remove(&vip);
    to.vips.extend(new.vips.into_values().map(|entry| (vip, entry)));
    to.services.retain(|frontend, _| frontend.vip != vip);
    for (frontend, backend) in new.services {
        let backend = Backend { ranges: ranges.cloned(), ..Arc::unwrap_or_clone(backend) };
        to.services.insert(Frontend { vip, ..frontend }, Arc::new(backend));
    }
}

fn hosts(count: u32) -> SourceFilter {
    SourceFilter::allow((0..count).map(|n| IpNet::from(IpAddr::from(Ipv4Addr::from(2 * n)))))
}

/// Returns what the datapath uses, without the indices: the local endpoints and source ranges of each frontend, the
/// VIPs, and the number of endpoints.
fn contents(agent: &Agent, plan: &Forwarding) -> impl PartialEq + std::fmt::Debug + use<> {
    let kernel = agent.fake.0.borrow();
    let of_frontend = |frontend| {
        let entry = kernel.services[&services::key(frontend)];
        let ranges = kernel.ranges.iter().filter(|(group, _)| *group == entry.range_group());
        (agent.local(&entry), Vec::from_iter(ranges.map(|(_, range)| *range)))
    };
    let endpoints = kernel.endpoints.values().filter(|entry| entry.flags & ENDPOINT_PRESENT != 0).count();
    let vips = Vec::from_iter((0..VIPS).map(|n| (kernel.vips.contains_key(&vip(n).into()), kernel.sees(vip(n)))));
    (Vec::from_iter(plan.services.keys().map(of_frontend)), kernel.services.len(), vips, endpoints)
}

#[test]
fn removed_vip_leaves_shared_endpoint_and_source_ranges_to_other_vip() {
    let (mut agent, mut plan) = (Agent::new(), plan(&[]));
    (0..2).for_each(|n| set_vip(&mut plan, vip(n), &[Pods(80, 1, 1)], Some(&hosts(2))));
    agent.apply(&plan);
    let entry = agent.fake.0.borrow().services[&services::key(&Frontend { vip: vip(1), ..frontend(80) })];
    for (n, remaining) in [(0, (true, 2)), (1, (false, 0))] {
        set_vip(&mut plan, vip(n), &[], None);
        agent.apply_vips(&plan, &[vip(n)].into());
        agent.wait(Duration::from_secs(2));
        agent.apply_vips(&plan, &[].into());
        let kernel = agent.fake.0.borrow();
        let has_endpoint = kernel.endpoints[&entry.local_endpoints.base].flags & ENDPOINT_PRESENT != 0;
        assert_eq!((has_endpoint, kernel.ranges.len()), remaining);
    }
}

#[test]
fn refused_vip_has_deadline_and_stays_refused_in_other_passes() {
    let (mut agent, mut plan) = (Agent::new(), plan(&[]));
    set_vip(&mut plan, vip(0), &[Pods(80, 1, 1)], Some(&hosts(MAX_RANGES + 1)));
    set_vip(&mut plan, vip(1), &[Pods(81, 1, 1)], None);
    let first = agent.apply(&plan);
    assert!(!first.refused.is_empty());
    let deadlines = BTreeSet::from_iter(first.vip_deadlines);
    assert_eq!(deadlines, [(vip(0), Moment(agent.now + Duration::from_secs(1)))].into());

    set_vip(&mut plan, vip(2), &[Pods(82, 1, 1)], Some(&hosts(1)));
    let other = agent.apply_vips(&plan, &[vip(2)].into());
    assert!(other.writes > 0 && agent.fake.0.borrow().sees(vip(2)));
    assert_eq!((other.refused, other.vip_deadlines), (first.refused, Vec::new()));

    set_vip(&mut plan, vip(0), &[Pods(80, 1, 1)], Some(&hosts(1)));
    assert!(agent.apply_vips(&plan, &[vip(0)].into()).refused.is_empty());
}

/// Generates a VIP's index, its pods, and the length of its source range list. A VIP without pods is removed.
fn any_vip() -> impl Strategy<Value = (u8, Vec<Change>, Option<u32>)> {
    let pods = (80_u16..82, 1_u8..=3, 0_u32..3).prop_map(|(port, node, pods)| Pods(port, node, pods));
    (0..VIPS, vec(pods, 0..4), option::of(1_u32..3))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Each pass has the VIPs that have changed or whose deadline has passed, as in the agent.
    #[test]
    fn full_pass_writes_nothing_after_pass_for_changed_vips(batches in vec((vec(any_vip(), 0..3), 0_u64..4), 1..12)) {
        let (mut agent, mut plan, mut deadlines) = (Agent::new(), plan(&[]), Vec::<(IpAddr, Moment)>::new());
        agent.apply(&plan);
        for (changes, seconds) in batches {
            agent.wait(Duration::from_secs(seconds));
            let mut vips = BTreeSet::from_iter(deadlines.iter().filter(|(_, at)| at.0 <= agent.now).map(|(vip, _)| *vip));
            for (n, pods, ranges) in changes {
                set_vip(&mut plan, vip(n), &pods, ranges.map(hosts).as_ref());
                vips.insert(vip(n));
            }
            deadlines.retain(|(vip, _)| !vips.contains(vip));
            deadlines.extend(agent.apply_vips(&plan, &vips).vip_deadlines);

            // A full pass shares its reference counts with the others, so compare with new maps too.
            let mut fresh = Agent::new();
            fresh.apply(&plan);
            prop_assert_eq!(contents(&agent, &plan), contents(&fresh, &plan));
            prop_assert_eq!(agent.apply(&plan).writes, 0);
        }
    }
}
