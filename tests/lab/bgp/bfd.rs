//! BFD sessions, which the datapath answers without the agent.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::ensure;
use k8s_openapi::jiff::civil::Time;
use serde_json::json;

use super::WITHIN;
use crate::support::{
    bgp::{Daemon, NODES_AS, ROUTER_AS, Routed, router::Router},
    cluster::{Build, Cluster},
    kube::{Kind, objects},
    lab::{Far, Process, client_address, node_address},
    runner::Scope,
    wait::wait_for,
};

/// Duration of the soak test.
const SOAK_DURATION: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of busy-looping processes per CPU, to simulate load.
const LOAD: usize = 1;

/// Returns the configuration of a second router on the LAN: BIRD, also with a BFD interval of 100 ms.
fn bird() -> String {
    let neighbor = |node: u8| {
        format!(
            "protocol bgp node{node} {{
                local {} as {ROUTER_AS};
                neighbor {} as {NODES_AS};
                bfd on; passive on; error wait time 1, 1;
                ipv4 {{ import all; export none; }};
            }}
            ",
            client_address(1),
            node_address(node)
        )
    };
    let neighbors: String = (1..=3).map(neighbor).collect();
    format!(
        "router id {};
        protocol device {{}}
        protocol bfd {{ interface \"*\" {{ interval 100 ms; multiplier 3; }}; }}
        {neighbors}",
        client_address(1)
    )
}

/// Returns the time at which each of BIRD's BFD sessions came up, by neighbor address. Sessions that are not Up are
/// omitted. The times vary by a few milliseconds between calls, because BIRD recomputes them.
fn up_since(routed: &Routed) -> anyhow::Result<BTreeMap<String, Time>> {
    let text = Router::query_bird(&routed.cluster.lab, routed.cluster.lab.client(), "show bfd sessions")?;
    let sessions = text.lines().filter_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [address, _, "Up", since, ..] => Some(since.parse().map(|since| (address.to_owned(), since))),
        _ => None,
    });
    Ok(sessions.collect::<Result<_, _>>()?)
}

/// Returns `true` if no BFD session flapped between the samples `before` and `now`.
fn are_same(before: &BTreeMap<String, Time>, now: &BTreeMap<String, Time>) -> bool {
    let is_same = |(address, since): (&String, &Time)| {
        now.get(address).is_some_and(|at| at.duration_since(*since).unsigned_abs() < POLL_INTERVAL)
    };
    before.len() == now.len() && before.iter().all(is_same)
}

/// Checks that FRR's BFD sessions stay up while endpoints with IPs outside the pod CIDRs are added and removed. One
/// endpoint uses the router's IP.
pub(super) fn survives_endpoint_changes(routed: &Routed) -> anyhow::Result<()> {
    /// How long to watch the sessions after each change: twice the router's BFD detection time.
    const OBSERVATION: Duration = Duration::from_millis(600);
    let cluster = &routed.cluster;
    let [_, lost_before] = Router::lost_by_frr(&cluster.lab)?;
    for address in ["172.20.0.5".to_owned(), "172.20.0.6".to_owned(), crate::support::lab::ROUTER.to_string()] {
        let mut slice = objects::slice("other", &[]);
        slice["endpoints"] = json!([{"addresses": [address], "nodeName": "n1"}]);
        cluster.api().apply(&slice)?;
        let changed = Instant::now();
        while changed.elapsed() < OBSERVATION {
            let [_, lost] = Router::lost_by_frr(&cluster.lab)?;
            ensure!(lost == lost_before, "FRR lost a BFD session after an endpoint changed to {address}");
        }
    }
    Ok(())
}

pub(super) fn soak(scope: &mut Scope) -> anyhow::Result<()> {
    let start = |cluster: &Cluster, far: &Far| Daemon::Frr.start(cluster, far, true);
    // Alongside the busy loops, an agent can take longer to start than the default restart time of 15 s.
    let restart = json!({"enabled": true, "restartTimeSeconds": 120});
    // Without the MED, an agent restart changes no next hop.
    let config = json!({"bfd": {"enabled": true}, "sendMED": false, "gracefulRestart": restart});
    let mut routed = Routed::new(scope.run, start, config, &[])?;
    let _bird = Router::bird(&routed.cluster.lab, routed.cluster.lab.client(), &bird())?.undisturbed()?;
    let peer = |name: &str, address: IpAddr| json!({"name": name, "peerASN": ROUTER_AS, "peerAddress": address.to_string(), "peerConfigRef": {"name": "router"}});
    let peers = [peer("frr", crate::support::lab::ROUTER.into()), peer("bird", client_address(1).into())];
    let instances = json!([{"name": "main", "localASN": NODES_AS, "peers": peers}]);
    routed.cluster.api().merge(Kind::BgpCluster, (None, "lab"), json!({"spec": {"bgpInstances": instances}}), false)?;
    let vip = routed.serve()?.ip();
    routed.wait_next_hops(vip, &[1, 2, 3])?;
    wait_for("BIRD has three sessions", WITHIN, || Ok(up_since(&routed)?.len() == 3))?;
    let up = up_since(&routed)?;

    let busy = |_| {
        let mut command = Command::new("sh");
        command.args(["-c", "while :; do :; done"]);
        Process::start(scope.run, "busy", command)
    };
    let processors = std::thread::available_parallelism()?.get();
    let _busy: Vec<Process> = (0..LOAD * processors).map(busy).collect::<anyhow::Result<_>>()?;

    type Step = fn(&mut Routed) -> anyhow::Result<()>;
    let steps: [Step; 4] = [
        |routed| {
            routed.cluster.agent("n1")?.kill();
            routed.cluster.start_agent(1, &[])
        },
        |routed| routed.cluster.replace_agent("n2", Build::NextLayout, &[]),
        |routed| routed.cluster.replace_agent("n2", Build::Usual, &[]),
        |_| Ok(()),
    ];
    let begun = Instant::now();
    for (number, step) in (1..).zip(steps) {
        while begun.elapsed() < SOAK_DURATION / 4 * number {
            let minutes = || format!("after {:.1} minutes", begun.elapsed().as_secs_f64() / 60.0);
            let now = up_since(&routed)?;
            ensure!(are_same(&up, &now), "{}: a BIRD session flapped; up since {up:?} before, {now:?} now", minutes());
            let [_, lost] = Router::lost_by_frr(&routed.cluster.lab)?;
            ensure!(lost == 0, "{}: FRR has lost a session", minutes());
            ensure!(routed.next_hops(vip)?.len() == 3, "{}: FRR has lost a route", minutes());
            std::thread::sleep(POLL_INTERVAL);
        }
        step(&mut routed)?;
    }
    Ok(())
}
