//! Tests of the peer protocol in whole clusters, with a simulated clock and network. Datagrams can be delayed, lost, or
//! blocked by a partition.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use announcer_core::{
    forwarding::{
        Frontend,
        table_history::MaglevTable,
        table_sync::{NodeTables, PeerTable},
    },
    state::{Liveness, Moment, NodeName, Protocol},
};
use announcer_ebpf::abi::{Ticks, ticks_of_ms};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    PeerAddresses, Refused,
    key::Keys,
    protocol::{Now, PeerProtocol},
};

const PORT: u16 = 7_962;

struct Machine {
    protocol: PeerProtocol,
    /// The time until which the agent is stalled. Received datagrams are queued until then.
    stalled_until: Duration,
    /// The agent's next deadline.
    wakes_at: Duration,
    starts: u8,
    /// The simulated node's current address. Datagrams sent to a previous address are lost.
    address: SocketAddr,
    refused: BTreeMap<Refused, u64>,
}

struct Cluster {
    now: Duration,
    machines: BTreeMap<u16, Machine>,
    addresses: PeerAddresses,
    /// Datagrams in flight, as (sender, receiver, bytes), keyed by arrival time.
    wire: BTreeMap<(Duration, u64), (u16, u16, Vec<u8>)>,
    count: u64,
    bytes: u64,
    random: SmallRng,
    /// Percentage of datagrams that are lost.
    loss: u32,
    /// The nodes on one side of a network partition, which can reach only each other.
    partition: BTreeSet<u16>,
}

fn name(n: u16) -> NodeName {
    format!("node-{n:03}").into()
}

fn address(n: u16) -> SocketAddr {
    let [high, low] = n.to_be_bytes();
    SocketAddr::new(IpAddr::from([10, 0, high, low]), PORT)
}

fn number(address: SocketAddr) -> u16 {
    match address.ip() {
        IpAddr::V4(ip) => u16::from_be_bytes([ip.octets()[2], ip.octets()[3]]),
        IpAddr::V6(_) => unreachable!("all have IPv4"),
    }
}

fn ticks(now: Duration) -> Ticks {
    ticks_of_ms(now.as_millis() as u64)
}

impl Cluster {
    fn new(nodes: u16) -> Self {
        let addresses: PeerAddresses = (0..nodes).map(|n| (name(n), vec![address(n).ip()])).collect();
        let mut cluster = Self {
            now: Duration::from_secs(1_000),
            machines: BTreeMap::new(),
            addresses,
            wire: BTreeMap::new(),
            count: 0,
            bytes: 0,
            random: SmallRng::seed_from_u64(7),
            loss: 0,
            partition: BTreeSet::new(),
        };
        (0..nodes).for_each(|n| cluster.start(n));
        cluster
    }

    fn time(&self) -> Now {
        Now { at: Moment(self.now), ticks: ticks(self.now) }
    }

    fn start(&mut self, n: u16) {
        let starts = self.machines.get(&n).map_or(0, |machine| machine.starts) + 1;
        let mut seed = [starts; 32];
        seed[..2].copy_from_slice(&n.to_be_bytes());
        let keys = Keys::parse(&"key1".repeat(8)).unwrap();
        let mut protocol = PeerProtocol::new(&name(n), PORT, keys, seed);
        protocol.set_addresses(self.addresses.clone(), self.time());
        self.machines.insert(
            n,
            Machine {
                protocol,
                stalled_until: self.now,
                wakes_at: self.now,
                starts,
                address: address(n),
                refused: BTreeMap::new(),
            },
        );
    }

    fn set_tables(&mut self, n: u16, tables: &NodeTables) {
        let now = self.time();
        if let Some(machine) = self.machines.get_mut(&n) {
            machine.protocol.set_tables(Arc::new(tables.clone()), now);
        }
        self.send_outgoing(n);
    }

    fn kill(&mut self, n: u16) {
        if let Some(machine) = self.machines.get_mut(&n) {
            machine.stalled_until = Duration::MAX;
        }
    }

    fn send_outgoing(&mut self, from: u16) {
        let Some(machine) = self.machines.get_mut(&from) else { return };
        machine.wakes_at = machine.protocol.wakes_at().map_or(Duration::MAX, |at| at.0);
        let sent = machine.protocol.take_outgoing();
        for (to, bytes) in sent {
            assert!(bytes.len() < 1_400);
            self.count += 1;
            self.bytes += bytes.len() as u64;
            let is_misdirected = self.machines.get(&number(to)).is_some_and(|machine| machine.address != to);
            let to = number(to);
            let is_partitioned = self.partition.contains(&from) != self.partition.contains(&to);
            if !is_partitioned && !is_misdirected && self.random.random_range(0..100) >= self.loss {
                let arrival = self.now + Duration::from_micros(self.random.random_range(50..2_000));
                self.wire.insert((arrival, self.count), (from, to, bytes));
            }
        }
    }

    /// Runs the simulation until `done` returns true, and returns the elapsed time. Panics if it exceeds `limit`.
    fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&mut Self) -> bool) -> Duration {
        let start = self.now;
        while !done(self) {
            assert!(self.now < start + limit, "not within {limit:?}");
            self.run_for(Duration::from_millis(20));
        }
        self.now - start
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step(end);
        }
    }

    fn step(&mut self, end: Duration) {
        let wakes = self.machines.values().map(|machine| machine.wakes_at.max(machine.stalled_until));
        let arrives = self.wire.first_key_value().map(|((at, _), _)| *at);
        self.now = wakes.chain(arrives).min().unwrap_or(end).clamp(self.now, end);
        let now = self.time();
        while let Some(entry) = self.wire.first_entry()
            && entry.key().0 <= self.now
        {
            let (from, to, bytes) = entry.remove();
            let source = self.machines[&from].address;
            let Some(machine) = self.machines.get_mut(&to) else { continue };
            if machine.stalled_until > self.now {
                if machine.stalled_until != Duration::MAX {
                    self.count += 1;
                    self.wire.insert((machine.stalled_until, self.count), (from, to, bytes));
                }
                continue;
            }
            if let Err(refused) = machine.protocol.receive(source, &bytes, now) {
                *machine.refused.entry(refused).or_default() += 1;
            }
            self.send_outgoing(to);
        }
        let due: Vec<u16> = self
            .machines
            .iter()
            .filter(|(_, machine)| machine.stalled_until.max(machine.wakes_at) <= self.now)
            .map(|(n, _)| *n)
            .collect();
        for n in due {
            if let Some(machine) = self.machines.get_mut(&n) {
                machine.protocol.tick(now);
            }
            self.send_outgoing(n);
        }
    }

    fn sees(&self, n: u16, other: u16) -> Liveness {
        self.machines[&n].protocol.peer(&name(other)).agent
    }

    /// Whether every node in `observers` reports the state `liveness` for the agent of every node in `nodes` other than
    /// itself.
    fn all_see(&self, observers: &[u16], nodes: &[u16], liveness: Liveness) -> bool {
        observers
            .iter()
            .all(|n| nodes.iter().filter(|other| *other != n).all(|other| self.sees(*n, *other) == liveness))
    }
}

#[test]
fn suspected_node_is_reported_to_all_other_nodes() {
    let mut cluster = Cluster::new(4);
    cluster.run_until(SECOND, |cluster| cluster.all_see(&[0, 1, 2, 3], &[0, 1, 2, 3], Liveness::Alive));
    cluster.machines.get_mut(&0).unwrap().protocol.send_probe_hint(&name(3));
    cluster.send_outgoing(0);
    cluster.run_for(SECOND / 50);
    let probe_hints = |n: u16, cluster: &mut Cluster| cluster.machines.get_mut(&n).unwrap().protocol.take_probe_hints();
    assert_eq!([0, 1, 2, 3].map(|n| probe_hints(n, &mut cluster).len()), [0, 1, 1, 0]);
    assert!(probe_hints(1, &mut cluster).is_empty(), "reported only once");
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn agents_connect_immediately_and_detect_failure_within_8_seconds() {
    let all = [0, 1, 2];
    let mut cluster = Cluster::new(3);
    let met = cluster.run_until(SECOND, |cluster| cluster.all_see(&all, &all, Liveness::Alive));
    assert!(met < SECOND / 5, "{met:?}");
    let mut slowest = Duration::ZERO;
    for round in 0..20_u64 {
        cluster.run_for(Duration::from_millis(3_000 + 77 * round));
        cluster.kill(2);
        let noticed = cluster.run_until(8 * SECOND, |cluster| cluster.all_see(&[0, 1], &[2], Liveness::Dead));
        slowest = slowest.max(noticed);
        cluster.start(2);
        let back = cluster.run_until(3 * SECOND, |cluster| cluster.all_see(&all, &all, Liveness::Alive));
        assert!(back < SECOND, "{back:?}");
    }
    println!("slowest of 20 deaths noticed by both after {slowest:?}");
}

#[test]
fn datagram_loss_and_agent_stalls_cause_no_false_failure_detection() {
    let all = [0, 1, 2, 3, 4];
    let mut cluster = Cluster::new(5);
    cluster.run_for(SECOND);
    cluster.loss = 10;
    for round in 0..600_u64 {
        // The agents stall in turn, sometimes for long, and must not declare the others dead.
        let stall = if round % 50 == 49 { 10 * SECOND } else { Duration::from_millis(50 * (round % 7)) };
        let n = (round % 5) as u16;
        let until = cluster.now + stall;
        cluster.machines.get_mut(&n).unwrap().stalled_until = until;
        cluster.run_for(SECOND);
        let others: Vec<u16> = all.into_iter().filter(|other| *other != n).collect();
        if stall <= SECOND {
            assert!(cluster.all_see(&all, &all, Liveness::Alive), "round {round}");
        } else {
            cluster.run_for(stall);
            assert!(cluster.all_see(&others, &others, Liveness::Alive), "round {round}");
            cluster.run_until(3 * SECOND, |cluster| cluster.all_see(&all, &all, Liveness::Alive));
        }
    }
}

#[test]
fn agents_reconnect_after_partition_heals() {
    let all = [0, 1, 2, 3];
    let mut cluster = Cluster::new(4);
    cluster.run_for(2 * SECOND);
    cluster.partition = [0, 1].into();
    cluster.run_until(8 * SECOND, |cluster| {
        cluster.all_see(&[0, 1], &[2, 3], Liveness::Dead) && cluster.all_see(&[2, 3], &[0, 1], Liveness::Dead)
    });
    cluster.run_for(60 * SECOND);
    assert!(cluster.all_see(&[0, 1], &[0, 1], Liveness::Alive));
    cluster.partition.clear();
    cluster.run_until(12 * SECOND, |cluster| cluster.all_see(&all, &all, Liveness::Alive));
}

/// Measures the idle traffic in a cluster of `nodes` agents, and how quickly an agent failure is detected.
fn measure_failure_detection(nodes: u16) {
    let mut cluster = Cluster::new(nodes);
    let everyone: Vec<u16> = (0..nodes).collect();
    let met = cluster.run_until(20 * SECOND, |cluster| cluster.all_see(&everyone, &everyone, Liveness::Alive));
    println!("{nodes} agents that start together all know each other after {met:?}");
    cluster.run_for(3 * SECOND);
    (cluster.count, cluster.bytes) = (0, 0);
    cluster.run_for(2 * SECOND);
    let each = 2 * u64::from(nodes);
    let (datagrams, bytes) = (cluster.count / each, cluster.bytes / each);
    println!("while idle, each sends {datagrams} datagrams and {bytes} bytes per second");
    assert!(datagrams < 40 && bytes < 8_000, "{datagrams} datagrams, {bytes} bytes");
    let dies = nodes / 3;
    cluster.kill(dies);
    let rest: Vec<u16> = everyone.into_iter().filter(|n| *n != dies).collect();
    let first = cluster.run_until(60 * SECOND, |cluster| cluster.sees(0, dies) == Liveness::Dead);
    let more = cluster.run_until(5 * SECOND, |cluster| cluster.all_see(&rest, &[dies], Liveness::Dead));
    println!("one dies: known to one after {first:?}, to all {more:?} later");
    assert!(cluster.all_see(&rest, &rest, Liveness::Alive));
}

#[test]
fn cluster_of_50_agents_detects_agent_failure_with_bounded_idle_traffic() {
    measure_failure_detection(50);
}

#[test]
#[ignore = "takes half a minute without optimization; run `cargo xtask test unit --long`"]
fn cluster_of_200_agents_detects_agent_failure_with_bounded_idle_traffic() {
    measure_failure_detection(200);
}

fn node_tables(frontends: u16, seed: u32, now: Duration) -> NodeTables {
    let history = |port: u16| {
        let weights = |n: u32| [(name(1), n), (name(2), 1 + u32::from(port) % 5 + seed)].into_iter().collect();
        let since = ticks(now).wrapping_sub(1_000);
        let table = |n| PeerTable { table: MaglevTable::of(&weights(n), 0), since, flows: 1 };
        (Frontend { vip: [192, 0, 2, 1].into(), protocol: Protocol::Tcp, port }, [table(1), table(7)].into())
    };
    NodeTables {
        lists: (0..frontends).map(history).collect(),
        digest: seed.into(),
        complete: true,
        ..NodeTables::default()
    }
}

#[test]
fn running_agent_still_receives_maglev_tables_after_ip_address_change() {
    let mut cluster = Cluster::new(3);
    cluster.run_for(3 * SECOND);
    let moved = SocketAddr::new([10, 9, 0, 2].into(), PORT);
    cluster.machines.get_mut(&2).unwrap().address = moved;
    cluster.addresses.insert(name(2), vec![moved.ip()]);
    let now = cluster.time();
    for machine in cluster.machines.values_mut() {
        machine.protocol.set_addresses(cluster.addresses.clone(), now);
    }
    cluster.set_tables(0, &node_tables(10, 5, cluster.now));
    cluster.run_until(5 * SECOND, |cluster| {
        let snapshot = cluster.machines.get_mut(&2).unwrap().protocol.take_snapshot().unwrap_or_default();
        snapshot.tables.get(&name(0)).is_some_and(|tables| tables.complete && tables.digest == 5)
    });
    cluster.run_for(10 * SECOND);
    assert!(cluster.all_see(&[0, 1, 2], &[0, 1, 2], Liveness::Alive));
}

#[test]
fn maglev_tables_reach_all_peers_without_increasing_idle_traffic() {
    let mut cluster = Cluster::new(3);
    cluster.run_for(SECOND);
    let idle = |cluster: &mut Cluster| {
        (cluster.count, cluster.bytes) = (0, 0);
        cluster.run_for(10 * SECOND);
        (cluster.count, cluster.bytes)
    };
    let without = idle(&mut cluster);
    let has = |cluster: &mut Cluster, n: u16, of: u16, published: &NodeTables| {
        let machine = cluster.machines.get_mut(&n).unwrap();
        machine
            .protocol
            .set_addresses(cluster.addresses.clone(), Now { at: Moment(cluster.now), ticks: ticks(cluster.now) });
        let snapshot = machine.protocol.take_snapshot().unwrap();
        snapshot.tables.get(&name(of)).is_some_and(|received| {
            let tables = |node: &NodeTables| -> Vec<(Frontend, Vec<(MaglevTable, u64)>)> {
                let pairs = |history: &Arc<[PeerTable]>| history.iter().map(|t| (t.table.clone(), t.flows)).collect();
                node.lists.iter().map(|(frontend, history)| (*frontend, pairs(history))).collect()
            };
            received.complete && received.digest == published.digest && tables(received) == tables(published)
        })
    };
    cluster.loss = 5;
    for (frontends, seed) in [(3_000, 1), (3_000, 2), (10, 3)] {
        let tables = node_tables(frontends, seed, cluster.now);
        cluster.set_tables(0, &tables);
        let took = cluster.run_until(10 * SECOND, |cluster| has(cluster, 1, 0, &tables) && has(cluster, 2, 0, &tables));
        println!("{frontends} histories reach both peers after {took:?}");
    }
    // A restarted peer gets them too. When the publishing agent restarts, its peers drop its old histories.
    cluster.start(1);
    let tables = node_tables(10, 3, cluster.now);
    cluster.run_until(10 * SECOND, |cluster| has(cluster, 1, 0, &tables));
    cluster.start(0);
    cluster
        .run_until(10 * SECOND, |cluster| has(cluster, 1, 0, &NodeTables { complete: true, ..NodeTables::default() }));
    cluster.loss = 0;
    let many = node_tables(3_000, 9, cluster.now);
    cluster.set_tables(0, &many);
    cluster.run_for(10 * SECOND);
    let with = idle(&mut cluster);
    println!("idle for 10 s: {without:?} datagrams and bytes without histories, {with:?} with 3,000");
    assert!(with.1 < without.1 * 12 / 10, "{with:?} against {without:?}");
}
