//! Generates a random fault schedule (a cluster and a timed list of faults) from a seed.

use std::time::Duration;

use announcer_ebpf::abi::MAX_POD_NODES;
use announcer_schedule::{Fault, NodeId, Schedule, ServiceSpec, Step, WARM_UP, Watch};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

/// The simulator's random number generator. Its output is the same on all platforms.
pub(crate) type Random = Xoshiro256PlusPlus;

/// Returns the fault schedule for `seed`: 1 to 8 nodes unless `nodes` is given, and a few bursts of overlapping faults.
pub(crate) fn schedule(seed: u64, nodes: Option<usize>) -> Schedule {
    let random = &mut Random::seed_from_u64(seed);
    let nodes = nodes.unwrap_or([1, 2, 2, 3, 3, 3, 3, 4, 4, 5, 5, 6, 7, 8][random.random_range(0..14)]);
    let services: Vec<ServiceSpec> = (0..random.random_range(2..=5)).map(|_| service(random, nodes)).collect();
    let mut steps = Vec::new();
    for _ in 0..random.random_range(1..=3) {
        // Faults that follow each other closely find the most bugs.
        let mut at = WARM_UP + Duration::from_millis(random.random_range(0..60_000));
        for _ in 0..random.random_range(1..=5) {
            let step = Step { at, lasts: duration(random), fault: fault(random, nodes, services.len()) };
            steps.push(step);
            if let Fault::PowerLoss(node) = step.fault {
                if random.random_bool(0.2) {
                    // The router and the API server run on the same hypervisor.
                    steps.extend([Fault::RouterDown, Fault::ApiDown].map(|fault| Step { fault, ..step }));
                }
                // The kernel is back before the agent.
                let lasts = step.lasts + duration(random);
                steps.push(Step { lasts, fault: Fault::StopAgent(node), ..step });
                let lasts = lasts + duration(random).min(Duration::from_secs(15));
                steps.extend(random.random_bool(0.5).then_some(Step { lasts, fault: Fault::SlowStart(node), ..step }));
            }
            if let Fault::StallWatch(node, _)
            | Fault::CutApi(node)
            | Fault::StopAgent(node)
            | Fault::FailMapWrites(node) = step.fault
                && random.random_bool(0.5)
            {
                // These faults matter only if the node misses a change.
                let service = random.random_range(0..services.len());
                let rollout = [Fault::AddPod(service, (node + 1) % nodes), Fault::RemovePod(service)];
                let at = at + Duration::from_millis(step.lasts.as_millis() as u64 / 8);
                steps.extend(rollout.map(|fault| Step { at, lasts: Duration::ZERO, fault }));
            }
            let after_end = random.random_bool(0.25).then_some(step.lasts);
            at += after_end.unwrap_or_default() + duration(random).min(Duration::from_secs(10));
        }
    }
    let bgp = random.random_bool(0.35);
    let mut schedule = Schedule {
        nodes,
        bgp,
        bfd: false,
        keyless: random.random_bool(0.05),
        seed,
        services,
        preferred: random.random_bool(0.15).then(|| random.random_range(0..nodes)),
        lan_clients: !bgp && random.random_bool(0.5),
        nat_networks: false,
        without_failback: false,
        max_moves: None,
        steps,
    };
    for service in schedule.services.iter_mut().filter(|service| !service.is_passthrough && !service.is_shared) {
        service.has_ranges = nodes <= MAX_POD_NODES && random.random_bool(0.25);
        service.has_egress = nodes <= MAX_POD_NODES && random.random_bool(0.25);
    }
    if bgp {
        add_router_faults(&mut schedule, random);
    }
    for _ in 0..random.random_range(0..=2) {
        add_late_watch(&mut schedule, random);
    }
    schedule.steps.sort_by_key(|step| step.at);
    schedule
}

/// Stalls or delays a watch of any kind near another fault, and makes changes that the watch has to deliver.
fn add_late_watch(schedule: &mut Schedule, random: &mut Random) {
    let node = random.random_range(0..schedule.nodes);
    let other = random.random_range(0..schedule.nodes);
    let service = random.random_range(0..schedule.services.len());
    let watch = Watch::ALL[random.random_range(0..Watch::ALL.len())];
    let fault = if random.random_bool(0.7) { Fault::StallWatch(node, watch) } else { Fault::DelayWatch(node, watch) };
    let near = schedule.steps[random.random_range(0..schedule.steps.len())].at;
    let mut at = near.saturating_sub(Duration::from_millis(random.random_range(0..5_000))).max(WARM_UP);
    let lasts = duration(random);
    schedule.steps.push(Step { at, lasts, fault });
    // A silent node loses the allocator's role, possibly to the node with the late watch.
    let changes = match watch {
        Watch::Services => vec![Fault::AddService(other), Fault::Silence(other)],
        Watch::EndpointSlices => vec![Fault::AddPod(service, other), Fault::RemovePod(service)],
        Watch::Nodes => vec![Fault::Exclude(other)],
        Watch::Leases if random.random_bool(0.5) => vec![Fault::AddService(other), Fault::DeleteVipLeases],
        Watch::Leases => vec![Fault::DeleteAllocatorLease; 2],
        Watch::Pools => vec![Fault::AddPool, Fault::AddService(other), Fault::Silence(other)],
        Watch::Policies | Watch::Bgp => vec![Fault::EditConfiguration],
    };
    for fault in changes {
        at += Duration::from_millis(random.random_range(0..=lasts.as_millis().min(2_000) as u64 / 4));
        schedule.steps.push(Step { at, lasts: duration(random).min(lasts), fault });
    }
}

/// Decides whether the router uses BFD, and turns some faults into the variants that matter only with BGP.
fn add_router_faults(schedule: &mut Schedule, random: &mut Random) {
    schedule.bfd = random.random_bool(0.2);
    let mut exits = Vec::new();
    for step in &mut schedule.steps {
        match step.fault {
            Fault::PowerLoss(node) if random.random_bool(0.4) => exits.push(Step::before_reboot(*step, node)),
            Fault::Silence(node) if random.random_bool(0.3) => step.fault = Fault::CutRouter(node),
            _ => {}
        }
    }
    schedule.steps.extend(exits);
}

fn service(random: &mut Random, nodes: usize) -> ServiceSpec {
    // Most Services have a single pod.
    let pods = [1, 1, 1, 2, 3, nodes][random.random_range(0..6)];
    let first = random.random_range(0..nodes);
    let node = |random: &mut Random, index| {
        if pods == nodes { (first + index) % nodes } else { random.random_range(0..nodes) }
    };
    let (is_local, is_passthrough) = (random.random_bool(0.6), random.random_bool(0.2));
    ServiceSpec {
        is_sticky: random.random_bool(0.25),
        is_local,
        is_passthrough,
        is_ipv6: random.random_bool(0.2),
        // With kube-proxy, no node can serve two `Local` Services whose pods are on different nodes.
        is_shared: random.random_bool(0.3) && !(is_local && is_passthrough),
        pods: (0..pods).map(|index| node(random, index)).collect(),
        ..ServiceSpec::default()
    }
}

/// Returns a random duration. It is usually between 50 ms and 90 s, and each order of magnitude is about equally likely.
/// Rarely, it is long enough for Kubernetes to evict the pods of an unreachable node.
fn duration(random: &mut Random) -> Duration {
    if random.random_bool(0.005) {
        return Duration::from_secs(random.random_range(350..400));
    }
    let longest = [300, 1_500, 6_000, 25_000, 90_000][random.random_range(0..5)];
    Duration::from_millis(random.random_range(longest / 6..=longest))
}

fn fault(random: &mut Random, nodes: usize, services: usize) -> Fault {
    let node: NodeId = random.random_range(0..nodes);
    let other = (node + random.random_range(1..nodes.max(2))) % nodes;
    let service = random.random_range(0..services);
    let weighted = [
        (5, Fault::Silence(node)),
        (4, Fault::Unplug(node)),
        (1, Fault::SwitchOff),
        (2, Fault::Split(node, other)),
        (1, Fault::OneWay(node, other)),
        (3, Fault::Loss(node, [5, 10, 20, 35, 60, 90][random.random_range(0..6)])),
        (1, Fault::MisrouteProbes),
        (2, Fault::Drain(node)),
        (1, Fault::SlowReconcile(node)),
        (1, Fault::FailMapWrites(node)),
        (1, Fault::FilterEtherType),
        (1, Fault::BlockPeerPort(node, other)),
        (5, Fault::PowerLoss(node)),
        (1, Fault::Pause(node)),
        (1, Fault::PauseWithClockJump(node)),
        (3, Fault::StopAgent(node)),
        (2, Fault::ReplaceAgent(node)),
        (1, Fault::StallAgent(node)),
        (2, Fault::ApiDown),
        (1, Fault::CutApi(node)),
        (2, Fault::StallWatch(node, Watch::EndpointSlices)),
        (1, Fault::Exclude(node)),
        (1, Fault::DeleteVipLeases),
        (1, Fault::DeleteHeartbeats),
        (1, Fault::AddService(node)),
        (4, Fault::AddPod(service, node)),
        (3, Fault::RemovePod(service)),
    ];
    let all: Vec<Fault> = weighted.into_iter().flat_map(|(weight, fault)| std::iter::repeat_n(fault, weight)).collect();
    all[random.random_range(0..all.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_schedule_round_trips_through_text() {
        for seed in 0..200 {
            let schedule = schedule(seed, None);
            assert_eq!(schedule.to_string().parse(), Ok(schedule));
        }
    }
}
