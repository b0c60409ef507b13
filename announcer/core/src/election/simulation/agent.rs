//! One agent. It receives events, plans and acts as the loop of `announcer::agent` does.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use super::{
    Cluster,
    api::Write,
    lan::ROUTER,
    machine::{Entry, Kernel},
};
use crate::{
    election::{
        Election, ElectionCache, ElectionSettings,
        fixtures::{become_node, node, report},
    },
    names,
    state::{
        ClusterState, DatapathHealth, Liveness, Moment, NodeAnnouncement, Peer, Peering,
        event::{Lease, StateEvent},
        liveness::HEARTBEAT_INTERVAL,
    },
};

/// A datapath that has not answered for this long is dead.
const DATAPATH_TIMEOUT: Duration = Duration::from_millis(200);
/// An agent that has not answered for this long is dead, by the membership protocol.
const AGENT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a write waits for the API server's answer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const FIRST_RETRY: Duration = Duration::from_millis(250);
const LONGEST_RETRY: Duration = Duration::from_secs(5);

pub(super) struct Agent {
    n: usize,
    /// Distinguishes this agent from earlier ones on the same node.
    run: usize,
    pub(super) state: ClusterState,
    election_cache: ElectionCache,
    pub(super) election: Election,
    /// Something has changed since the last plan.
    changed: bool,
    /// Position in the API server's log; None: the agent has to list all objects again.
    log_position: Option<usize>,
    /// The first lists have arrived.
    is_complete: bool,
    next_heartbeat: Duration,
    peers: BTreeMap<usize, PeerView>,
    announcement: Option<Arc<NodeAnnouncement>>,
    writes: BTreeMap<String, (Write, Progress)>,
    /// What this agent last wrote to the maps.
    written: BTreeMap<IpAddr, Entry>,
    /// The term of each VIP's claim that each other node's programs have acknowledged.
    acknowledged: BTreeMap<(IpAddr, usize), u64>,
    was_paused_until: Duration,
}

/// What this agent knows of another node.
#[derive(Default, Clone)]
struct PeerView {
    run: Option<usize>,
    agent_answered: Option<Duration>,
    agent: Liveness,
    announcement: Option<Arc<NodeAnnouncement>>,
    datapath_answered: Option<Duration>,
    datapath: Option<DatapathHealth>,
}

#[derive(Clone, Copy)]
enum Progress {
    /// The write reaches the server at this time.
    Sent(Duration),
    /// The write is sent again at this time; the second value is the next pause.
    Retry(Duration, Duration),
    Done,
}

impl Agent {
    pub(super) fn new(n: usize, run: usize, mut state: ClusterState, kernel: &Kernel, now: Duration) -> Self {
        // A new agent has not seen any Node or Lease yet.
        become_node(&mut state, n);
        state.heartbeats.clear();
        state.vip_leases.clear();
        state.nodes.clear();
        // It knows from the maps which VIPs its node leads, since the Leases may not record that yet.
        for (vip, entry) in kernel.vips.iter().filter(|(_, entry)| entry.lead) {
            state.observe_claim(*vip, &node(n), entry.term, clock(n, now));
        }
        Self {
            n,
            run,
            state,
            election_cache: ElectionCache::default(),
            election: Election::default(),
            changed: false,
            log_position: None,
            is_complete: false,
            next_heartbeat: now,
            peers: BTreeMap::new(),
            announcement: None,
            writes: BTreeMap::new(),
            written: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            was_paused_until: Duration::ZERO,
        }
    }

    /// Whether the agent has seen an answer of a node's programs, or runs on that node.
    pub(super) fn has_seen(&self, m: usize) -> bool {
        m == self.n || self.peers.get(&m).is_some_and(|peer| peer.datapath_answered.is_some())
    }

    /// One turn of the agent's loop: receives all that has arrived, then does what is due.
    pub(super) fn tick(&mut self, cluster: &mut Cluster) {
        let now = cluster.now;
        self.excuse_pause(cluster.machines[self.n].paused_until);
        for event in std::mem::take(&mut cluster.machines[self.n].events) {
            self.apply(event, now);
        }
        self.probe_datapaths(cluster);
        self.receive_announcements(cluster);
        self.watch_api(cluster);
        cluster.machines[self.n].kernel.agent_stamp = now;
        let has_lost_node = self.election.alive.iter().any(|node| !self.state.is_alive(node, clock(self.n, now)));
        let is_due = self.election.next_check.is_some_and(|at| at <= clock(self.n, now));
        if self.is_complete && (std::mem::take(&mut self.changed) || has_lost_node || is_due) {
            cluster.mark_active();
            self.plan(&mut cluster.machines[self.n].kernel, now);
            self.update_writes(cluster);
        }
        self.send_writes(cluster);
        if cluster.machines[self.n].kernel.is_programmed {
            self.send_heartbeat(cluster);
            self.request_yields(cluster);
        }
    }

    fn apply(&mut self, event: StateEvent, now: Duration) {
        self.changed |= self.state.apply(event, clock(self.n, now)).any();
    }

    /// After a pause, counts the silence of others from its end: a paused agent cannot have heard them.
    fn excuse_pause(&mut self, paused_until: Duration) {
        if paused_until > self.was_paused_until {
            self.was_paused_until = paused_until;
            for peer in self.peers.values_mut() {
                peer.datapath_answered = peer.datapath_answered.map(|_| paused_until);
                peer.agent_answered = peer.agent_answered.map(|_| paused_until);
            }
        }
    }

    /// Probes the programs of all other nodes.
    fn probe_datapaths(&mut self, cluster: &Cluster) {
        let now = cluster.now;
        let answers = |m: usize| {
            let machine = &cluster.machines[m];
            machine.on && machine.kernel.is_programmed && cluster.lan.passes(self.n, m)
        };
        let others: Vec<usize> = cluster.others(self.n).collect();
        // If nobody answers, not even the router, this node may be cut off itself. An answer of the API server would
        // prove nothing, since that may run on this node.
        let has_witness = others.iter().any(|m| answers(*m)) || cluster.lan.passes(self.n, ROUTER);
        let mut changed = false;
        for m in others {
            let is_answering = answers(m);
            let peer = self.peers.entry(m).or_default();
            if is_answering {
                peer.datapath_answered = Some(now);
            }
            let Some(answered) = peer.datapath_answered else { continue };
            let liveness = match now.saturating_sub(answered) < DATAPATH_TIMEOUT {
                true => Liveness::Alive,
                false if has_witness => Liveness::Dead,
                false => Liveness::Unknown,
            };
            let agent_absent = if is_answering {
                cluster.machines[m].kernel.is_agent_absent(now)
            } else {
                peer.datapath.is_some_and(|datapath| datapath.agent_absent)
            };
            let is_unchanged = |datapath: DatapathHealth| {
                datapath.liveness == Liveness::Alive && datapath.agent_absent == agent_absent
            };
            if is_answering && !peer.datapath.is_some_and(is_unchanged) {
                // A node that was out of reach, or that has lost its agent, may have a claim that nobody knows.
                self.acknowledged.retain(|(_, other), _| *other != m);
            }
            let datapath = Some(DatapathHealth { liveness, agent_absent, silent_since: None });
            changed |= peer.datapath != datapath;
            peer.datapath = datapath;
        }
        if changed {
            let datapaths = self.peers.iter().filter_map(|(m, peer)| Some((node(*m), peer.datapath?)));
            self.apply(StateEvent::Datapaths(datapaths.collect()), now);
        }
    }

    /// Receives the announcements of the other agents.
    fn receive_announcements(&mut self, cluster: &Cluster) {
        let (now, lan) = (cluster.now, &cluster.lan);
        let running = |m: usize| cluster.machines[m].running_agent(now);
        let mut changed = false;
        for m in cluster.others(self.n) {
            let other = running(m);
            let is_direct = other.is_some() && lan.connects(self.n, m);
            let mut others = cluster.others(self.n).filter(|via| *via != m && running(*via).is_some());
            let is_reached =
                is_direct || other.is_some() && others.any(|via| lan.connects(self.n, via) && lan.connects(via, m));
            let peer = self.peers.entry(m).or_default();
            let before = (peer.agent, peer.announcement.as_ref().map(Arc::as_ptr));
            if let Some(other) = other.filter(|other| is_direct && peer.run != Some(other.run)) {
                (peer.run, peer.announcement) = (Some(other.run), None);
            }
            if is_reached {
                peer.agent_answered = Some(now);
            }
            peer.agent = match peer.agent_answered {
                None => Liveness::Unknown,
                Some(answered) if now.saturating_sub(answered) < AGENT_TIMEOUT => Liveness::Alive,
                Some(_) => Liveness::Dead,
            };
            let is_heard =
                |other: &&Agent| peer.run == Some(other.run) && peer.agent == Liveness::Alive && lan.carries(m, self.n);
            if let Some(announcement) = other.filter(is_heard).and_then(|other| other.announcement.clone()) {
                peer.announcement = Some(announcement);
            }
            changed |= before != (peer.agent, peer.announcement.as_ref().map(Arc::as_ptr));
        }
        if changed {
            let to_peer = |(m, peer): (&usize, &PeerView)| {
                (node(*m), Peer { agent: peer.agent, address: None, announcement: peer.announcement.clone() })
            };
            let peering = Peering { error: None, peers: self.peers.iter().map(to_peer).collect() };
            self.apply(StateEvent::Peers(peering), now);
        }
    }

    fn watch_api(&mut self, cluster: &Cluster) {
        if !cluster.has_api(self.n) {
            self.log_position = None;
            return;
        }
        let now = cluster.now;
        let Some(position) = self.log_position else {
            let (lists, position) = cluster.api.list();
            (self.log_position, self.is_complete) = (Some(position), true);
            lists.into_iter().for_each(|list| self.apply(list, now));
            self.changed = true;
            return;
        };
        let until = now.saturating_sub(cluster.machines[self.n].api.delay);
        let events: Vec<StateEvent> = cluster.api.events(position, until).collect();
        self.log_position = Some(position + events.len());
        events.into_iter().for_each(|event| self.apply(event, now));
    }

    fn plan(&mut self, kernel: &mut Kernel, now: Duration) {
        let at = clock(self.n, now);
        self.election_cache.update(&mut self.election, &self.state, at, &ElectionSettings::default());
        let unrecorded = self.election.vips.iter().filter(|(_, decision)| decision.record);
        for (vip, decision) in unrecorded {
            self.state.observe_claim(*vip, &self.state.node_name.clone(), decision.term, at);
        }
        for (vip, decision) in &self.election.vips {
            let entry = Entry { lead: !decision.leader_links.is_empty(), term: decision.term };
            let present = kernel.vips.entry(*vip).or_default();
            let written = self.written.entry(*vip).or_insert(*present);
            let has_yielded = written.lead && !present.lead;
            // As when the agent writes the maps: the programs may know a higher claim than the plan.
            let is_behind = has_yielded && entry.lead && entry.term < present.term;
            if !is_behind && (*written != entry || has_yielded && *present != entry) {
                (*written, *present) = (entry, entry);
            }
        }
        kernel.is_programmed = true;
        let own = self.state.unrecorded_leaders.iter().filter(|(_, leader)| leader.node == self.state.node_name);
        let claims = own.map(|(vip, leader)| (*vip, leader.term)).collect();
        let announcement = NodeAnnouncement { report: report(self.n), claims };
        if self.announcement.as_deref() != Some(&announcement) {
            self.announcement = Some(Arc::new(announcement));
        }
    }

    /// Replaces the pending writes by those that the election wants now. Writes that are no longer wanted are not
    /// repeated, but may still arrive if they were sent.
    fn update_writes(&mut self, cluster: &mut Cluster) {
        let sent = cluster.now + cluster.machines[self.n].api.delay;
        let mut wanted = self.wanted_writes();
        for (lease, (write, progress)) in std::mem::take(&mut self.writes) {
            if wanted.get(&lease) == Some(&write) {
                wanted.remove(&lease);
                self.writes.insert(lease, (write, progress));
            } else if let Progress::Sent(at) = progress
                && cluster.has_api(self.n)
            {
                cluster.api.deliver_later(at, write);
            }
        }
        self.writes.extend(wanted.into_iter().map(|(lease, write)| (lease, (write, Progress::Sent(sent)))));
    }

    fn wanted_writes(&self) -> BTreeMap<String, Write> {
        let own_name = &self.state.node_name;
        let changes = self.election.vips.iter().filter(|(_, decision)| decision.record || decision.release);
        let vips = changes.filter_map(|(vip, decision)| {
            let version = self.state.vip_leases.get(vip)?.resource_version.clone();
            let holder = decision.record.then(|| own_name.clone());
            Some(Write { lease: names::vip_lease(*vip), holder, term: decision.term, version })
        });
        let allocator = self.election.take_allocator.zip(self.state.ipam_lease.as_ref()).map(|(term, lease)| Write {
            lease: names::ALLOCATOR_LEASE.to_owned(),
            holder: Some(own_name.clone()),
            term,
            version: lease.resource_version.clone(),
        });
        vips.chain(allocator).map(|write| (write.lease.clone(), write)).collect()
    }

    fn send_writes(&mut self, cluster: &mut Cluster) {
        let (now, connection, has_api) = (cluster.now, cluster.machines[self.n].api, cluster.has_api(self.n));
        for (write, progress) in self.writes.values_mut() {
            *progress = match *progress {
                Progress::Sent(at) if at > now => continue,
                Progress::Sent(_) if has_api && !connection.refused => {
                    cluster.api.write(write, now);
                    Progress::Done
                }
                Progress::Sent(_) if has_api => Progress::Retry(now + FIRST_RETRY, 2 * FIRST_RETRY),
                Progress::Sent(_) => Progress::Retry(now + WRITE_TIMEOUT + FIRST_RETRY, 2 * FIRST_RETRY),
                Progress::Retry(at, _) if at > now => continue,
                Progress::Retry(..) if has_api && !connection.refused => Progress::Sent(now + connection.delay),
                Progress::Retry(_, pause) => Progress::Retry(now + pause, (2 * pause).min(LONGEST_RETRY)),
                Progress::Done => continue,
            };
        }
    }

    fn send_heartbeat(&mut self, cluster: &mut Cluster) {
        let now = cluster.now;
        if now < self.next_heartbeat {
            return;
        }
        self.next_heartbeat = now + FIRST_RETRY;
        if cluster.has_api(self.n) && !cluster.machines[self.n].api.refused {
            self.next_heartbeat = now + HEARTBEAT_INTERVAL;
            let (node, renew_time, resource_version) =
                (self.state.node_name.clone(), format!("{now:?}"), String::new());
            let lease = Lease::Node { node, report: report(self.n), renew_time, resource_version };
            cluster.api.put_lease(names::node_lease(&self.state.node_name), lease, now);
        }
    }

    /// Sends this node's claims to the programs of all other nodes until they have acknowledged them.
    fn request_yields(&mut self, cluster: &mut Cluster) {
        let entries = cluster.machines[self.n].kernel.vips.iter();
        let led: Vec<(IpAddr, u64)> =
            entries.filter(|(_, entry)| entry.lead).map(|(vip, entry)| (*vip, entry.term)).collect();
        let reached: BTreeSet<usize> =
            cluster.others(self.n).filter(|m| cluster.machines[*m].on && cluster.lan.passes(self.n, *m)).collect();
        for (vip, term) in led {
            for m in
                reached.iter().copied().filter(|m| self.acknowledged.get(&(vip, *m)) != Some(&term)).collect::<Vec<_>>()
            {
                let (own_term, yields) = cluster.machines[m].kernel.on_claim(vip, term);
                match own_term {
                    Some(term) => self.apply(StateEvent::LeaderClaimed { vip, node: node(m), term }, cluster.now),
                    None => _ = self.acknowledged.insert((vip, m), term),
                }
                if yields {
                    let event = StateEvent::LeaderClaimed { vip, node: self.state.node_name.clone(), term };
                    cluster.machines[m].events.push(event);
                }
            }
        }
    }
}

/// Each agent's own monotonic clock: they all started at different times.
fn clock(n: usize, now: Duration) -> Moment {
    Moment(now + Duration::from_secs(1_000 * (n as u64 + 1)))
}
