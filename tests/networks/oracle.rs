//! The oracles of the twin test:
//!
//! 1. Traffic that works in passthrough mode works in `dsr` mode. Otherwise, health reports the failure within a
//!    minute, and the traffic works after the finding's remedy.
//! 2. Traffic that has started to work keeps working, and meanwhile the cluster stays in its steady state.
//! 3. While everything works, no node reports an error or failing handshakes.
//! 4. In `dsr` mode, pods see the client's source IP.
//! 5. Traffic that works in `dsr` mode also works through a port range and as egress; see [`super::whole_ip`].

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::resume_unwind,
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread::{self, sleep},
    time::{Duration, Instant},
};

use announcer_core::{
    health::Finding,
    names::FORWARDING_ANNOTATION,
    problem::{ProblemKind, Severity},
};
use anyhow::{Context, bail, ensure};

use super::{
    Combination,
    dimensions::{nics::DEAD_PORT, node::TFTP_HELPER, topology::FLAPPING_ROUTE},
    traffic::{IdleConnections, TCP_TIMEOUT, Traffic},
    twins::{Pair, Twins},
    whole_ip,
};
use crate::support::{
    lab::{Namespace, traffic::fetch},
    runner::Scope,
    steady_state,
    wait::wait_for,
};

/// Maximum time for which traffic may fail without a finding, and for which a finding may outlast its cause.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time until a new Service, or one with a new mode, works. A twin that fails for longer does not work.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const TRIAL_INTERVAL: Duration = Duration::from_secs(1);
/// The findings that the datapath's view of handshakes causes.
const HANDSHAKE_FINDINGS: [ProblemKind; 3] =
    [ProblemKind::HandshakesUnanswered, ProblemKind::HandshakesRefused, ProblemKind::HandshakesIncomplete];
/// The findings whose remedy is passthrough mode.
const PASSTHROUGH_FINDINGS: [ProblemKind; 4] = [
    ProblemKind::PathFailed,
    ProblemKind::TunnelMtuExceeded,
    ProblemKind::HandshakesUnanswered,
    ProblemKind::HandshakesIncomplete,
];

/// How a combination must meet the invariant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expectation {
    /// With or without a remedy.
    Invariant,
    /// Without a remedy, and for TCP even if the twin fails.
    Works,
    /// With the remedy of a finding.
    Reported,
    /// With passthrough mode, which the docs prescribe for failures that no node can observe.
    Unobservable,
}

impl Expectation {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Invariant => "dsr works like passthrough, or health names remedy",
            Self::Works => "dsr works like passthrough",
            Self::Reported => "dsr failure is reported, and remedy works",
            Self::Unobservable => "dsr fails, and documented remedy works",
        }
    }
}

/// Runs the twin test in a new cluster.
pub(super) fn check(scope: &mut Scope, combination: Combination, expectation: Expectation) -> anyhow::Result<()> {
    let twins = &*scope.shared(|scope| Twins::new(scope.run, combination))?;
    let mut test = TwinTest {
        twins,
        expectation,
        started: Instant::now(),
        working: BTreeMap::new(),
        remedies: BTreeMap::new(),
        failed_twins: BTreeSet::new(),
    };
    let kinds = Traffic::USUAL.into_iter().chain(combination.has(TFTP_HELPER).then_some(Traffic::Tftp));
    let result = if combination.has(FLAPPING_ROUTE) {
        test.wait_for_remedy("remote")
    } else if combination.has(DEAD_PORT) && expectation == Expectation::Works {
        test.wait_for_failover()
    } else {
        Ok(())
    };
    let result = result.and_then(|()| test.run(kinds));
    let result = result.and_then(|()| whole_ip::check(twins, combination, &test.working_in_dsr_mode()));
    if result.is_err() {
        for node in twins.cluster.agents.keys() {
            eprintln!("findings on {node}: {:?}", twins.findings(node));
        }
        eprintln!("to repeat: cargo xtask test networks --keep --combination {combination}");
    }
    let TwinTest { remedies, failed_twins, .. } = test;
    for (service, reason) in remedies {
        scope.note(format!("{service} needed passthrough mode ({reason})"));
    }
    if !failed_twins.is_empty() {
        scope.note(format!("a twin fails for {failed_twins:?}"));
    }
    result
}

struct TwinTest<'t> {
    twins: &'t Twins,
    expectation: Expectation,
    started: Instant,
    /// The Services for which each kind of traffic has worked.
    working: BTreeMap<Traffic, Vec<Pair>>,
    /// The Services that the test has put in passthrough mode, with the reason.
    remedies: BTreeMap<&'static str, String>,
    /// The traffic for which the invariant demands nothing of some Service.
    failed_twins: BTreeSet<Traffic>,
}

impl TwinTest<'_> {
    fn run(&mut self, mut kinds: impl Iterator<Item = Traffic>) -> anyhow::Result<()> {
        kinds.try_for_each(|traffic| self.compare(traffic))?;
        let connectable = self.working[&Traffic::ShortTcp].len();
        let all_connect = connectable == self.twins.pairs.len();
        ensure!(connectable > 0, "no Service works in either mode; fix the lab's network, or declare a conflict");
        match self.expectation {
            Expectation::Invariant => {}
            Expectation::Works => ensure!(all_connect && self.remedies.is_empty(), "dsr mode does not work"),
            Expectation::Reported | Expectation::Unobservable => {
                ensure!(!self.remedies.is_empty(), "the setup does not cause the failure that it is meant to test");
            }
        }
        self.wait_for_no_alarm()?;
        self.hold()?;
        self.check_source_ips()?;
        let alarms = self.alarms()?;
        ensure!(alarms.is_empty(), "false alarms: {alarms:?}");
        Ok(())
    }

    /// Repeats `traffic` until it works for each Service for whose twin it works, and applies remedies meanwhile.
    fn compare(&mut self, traffic: Traffic) -> anyhow::Result<()> {
        let Twins { client, pairs, .. } = self.twins;
        let addresses: Vec<_> = pairs.iter().flat_map(|pair| [pair.service, pair.twin]).collect();
        let mut deadlines = vec![Instant::now() + REPORT_TIMEOUT; pairs.len()];
        loop {
            // A path MTU that earlier traffic has discovered would hide a fault.
            client.text("ip -4 route flush cache")?;
            client.text("ip -6 route flush cache")?;
            let trials = traffic.try_all(client, &addresses);
            let (mut working, mut is_settled) = (Vec::new(), true);
            for ((pair, [service, twin]), deadline) in pairs.iter().zip(trials.as_chunks::<2>().0).zip(&mut deadlines) {
                let result = format!("{traffic:?} to {}: {service}; to its twin: {twin}", pair.name);
                eprintln!("{:5.1} s  {result}", self.started.elapsed().as_secs_f64());
                if service.works() {
                    working.push(*pair);
                }
                if !twin.works() {
                    is_settled &= traffic != Traffic::ShortTcp || self.started.elapsed() > START_TIMEOUT;
                } else if !service.works() {
                    is_settled = false;
                    // TCP may have passed while new flows still avoided the faulty node. If it fails now, that causes
                    // the finding that it would have caused then.
                    if traffic != Traffic::ShortTcp {
                        Traffic::ShortTcp.try_all(client, &[pair.service]);
                    }
                    self.remedy(pair.name, traffic, deadline).context(result)?;
                }
            }
            if is_settled {
                self.failed_twins.extend(trials.iter().any(|trial| !trial.works()).then_some(traffic));
                self.working.insert(traffic, working);
                return Ok(());
            }
            sleep(TRIAL_INTERVAL);
        }
    }

    /// Handles a Service that fails while its twin works. Applying a remedy sets a new `deadline`.
    fn remedy(&mut self, service: &'static str, traffic: Traffic, deadline: &mut Instant) -> anyhow::Result<()> {
        let is_late = Instant::now() > *deadline;
        if let Some(reason) = self.remedies.get(service) {
            ensure!(!is_late, "the remedy for {reason} does not work");
            return Ok(());
        }
        let finding = self.twins.findings("n1")?.into_iter().find(|finding| {
            PASSTHROUGH_FINDINGS.contains(&finding.problem.kind) && finding.services.iter().any(|it| it.name == service)
        });
        let reason = match finding {
            Some(Finding { problem, .. }) => {
                let annotation = format!("{FORWARDING_ANNOTATION}=passthrough");
                ensure!(problem.message.contains(&annotation), "the finding does not name {annotation}: {problem:?}");
                format!("{:?} after {:.0?}", problem.kind, self.started.elapsed())
            }
            None if traffic == Traffic::Tftp => "a conntrack helper".to_owned(),
            None if is_late => bail!("health names no remedy after {REPORT_TIMEOUT:?}"),
            None => return Ok(()),
        };
        self.remedies.insert(service, reason);
        *deadline = Instant::now() + START_TIMEOUT;
        self.twins.select_passthrough(service)
    }

    /// Waits for the finding of a Service that fails only some of the time, and applies its remedy. A trial could pass by
    /// chance, and so would not demand one.
    fn wait_for_remedy(&mut self, service: &'static str) -> anyhow::Result<()> {
        let mut deadline = Instant::now() + REPORT_TIMEOUT;
        while !self.remedies.contains_key(service) {
            self.remedy(service, Traffic::ShortTcp, &mut deadline)?;
            sleep(TRIAL_INTERVAL);
        }
        Ok(())
    }

    /// Waits until n1 has noticed its dead switch port, and has lost its VIPs. A trial during the failover would fail,
    /// and the finding about n1's own pod would then count as a remedy.
    fn wait_for_failover(&self) -> anyhow::Result<()> {
        wait_for("n1 reports its interface", REPORT_TIMEOUT, || {
            Ok(self.twins.findings("n1")?.iter().any(|finding| finding.problem.kind == ProblemKind::ProbesUnanswered))
        })?;
        for vip in self.twins.pairs.iter().flat_map(|pair| [pair.service, pair.twin]) {
            wait_for(&format!("{vip} has left n1"), START_TIMEOUT, || Ok(self.twins.cluster.leader(vip)? != "n1"))?;
        }
        Ok(())
    }

    /// Returns each kind of traffic with each Service for which it has worked without a remedy.
    fn working_in_dsr_mode(&self) -> Vec<(Traffic, Pair)> {
        let all = self.working.iter().flat_map(|(traffic, pairs)| pairs.iter().map(|pair| (*traffic, *pair)));
        all.filter(|(_, pair)| !self.remedies.contains_key(pair.name)).collect()
    }

    /// Checks the steady state, while the working traffic continues and other connections stay idle.
    fn hold(&self) -> anyhow::Result<()> {
        let (client, working) = (&self.twins.client, &self.working);
        let open = |pair: &Pair| (pair.name, [pair.service, pair.twin].map(|to| IdleConnections::open(client, to)));
        let idle: Vec<_> = working[&Traffic::ShortTcp].iter().map(open).collect();
        let check = if self.remedies.is_empty() { steady_state::check } else { steady_state::check_after_remedy };
        thread::scope(|scope| {
            let (running, finished) = mpsc::channel();
            let sender = scope.spawn(move || keep_sending(client, working, &finished));
            let steady = check(&self.twins.cluster, steady_state::SHORT);
            drop(running);
            sender.join().unwrap_or_else(|panic| resume_unwind(panic)).and(steady)
        })?;
        for (name, connections) in idle {
            let [service, twin] = connections.map(IdleConnections::resume);
            ensure!(service.works() || !twin.works(), "idle TCP to {name}: {service}; to its twin: {twin}");
        }
        Ok(())
    }

    /// Checks that the datapath forwards the Services in `dsr` mode. kube-proxy has rules for them too, so they would
    /// also work on an interface without the datapath, but with a masqueraded source.
    fn check_source_ips(&self) -> anyhow::Result<()> {
        let client = self.twins.cluster.lab.client();
        let own = client.text("ip -brief addr show")?;
        for pair in self.working[&Traffic::ShortTcp].iter().filter(|pair| !self.remedies.contains_key(pair.name)) {
            let seen = fetch(client, (pair.service, 80).into(), TCP_TIMEOUT)?.client.ip();
            ensure!(
                own.contains(&format!(" {seen}/")),
                "a pod of {} saw {seen}, not the client's source IP",
                pair.name
            );
        }
        Ok(())
    }

    /// Waits until the findings from the cluster's start and from before a remedy have cleared.
    fn wait_for_no_alarm(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        while let alarms @ [_, ..] = self.alarms()?.as_slice() {
            ensure!(Instant::now() < deadline, "false alarms: {alarms:?}");
            sleep(2 * TRIAL_INTERVAL);
        }
        Ok(())
    }

    /// Returns the errors and the handshake findings of all nodes, except those of a Service that fails in both modes.
    fn alarms(&self) -> anyhow::Result<Vec<Finding>> {
        let works = |name: &str| self.working[&Traffic::ShortTcp].iter().any(|pair| name.starts_with(pair.name));
        let mut alarms = Vec::new();
        for node in self.twins.cluster.agents.keys() {
            alarms.extend(self.twins.findings(node)?.into_iter().filter(|Finding { problem, services }| {
                (problem.severity == Severity::Error || HANDSHAKE_FINDINGS.contains(&problem.kind))
                    && services.iter().all(|service| works(&service.name))
            }));
        }
        Ok(alarms)
    }
}

/// Sends each kind of traffic in turn until `finished` is closed. Fails if a Service fails while its twin works.
fn keep_sending(
    client: &Namespace,
    working: &BTreeMap<Traffic, Vec<Pair>>,
    finished: &Receiver<()>,
) -> anyhow::Result<()> {
    let turns = working.iter().flat_map(|(traffic, pairs)| pairs.iter().map(move |pair| (traffic, pair))).cycle();
    for (traffic, pair) in turns.take_while(|_| finished.recv_timeout(TRIAL_INTERVAL) == Err(RecvTimeoutError::Timeout))
    {
        if let [service, twin] = traffic.try_all(client, &[pair.service, pair.twin]).as_slice() {
            let name = pair.name;
            ensure!(
                service.works() || !twin.works(),
                "{traffic:?} to {name} stopped working: {service}; to its twin: {twin}"
            );
        }
    }
    Ok(())
}
