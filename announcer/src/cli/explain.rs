//! `announcer explain`: checks each step on the path from a client to a pod, and reports the first failure and how to
//! fix it.

mod datapath;
mod network_policies;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs},
    process::ExitCode,
    time::Duration,
};

use announcer_core::{
    explain::{
        Explanation, Finding, Path, Query, Reason, Step, Target, Verdict,
        connections::{self, ConnectResult, OwnPods, TestConnection},
        explain,
        lan::{self, NeighbourReplies},
    },
    ipam::IpamSettings,
    state::{ClusterState, Endpoint, LinkReport, Mac, Moment, ObjectName, Protocol},
};
use serde::Serialize;

use self::datapath::{Agents, Followed};
use super::{Output, cluster::ClusterAccess, show};
use crate::{
    config::PathFlags,
    l2::client_probe::{self, Interface, Request},
    observe::dry_run::Connections,
};

#[derive(Debug, clap::Args)]
pub(super) struct Explain {
    /// IP address, Service (NAMESPACE/NAME) or host name to diagnose, optionally followed by `:PORT`
    #[arg(value_name = "ADDRESS|SERVICE|HOST")]
    target: String,
    /// Namespace of the Service, if only its name is given [default: default]
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
    /// Source IP of the affected client
    #[arg(long, value_name = "ADDRESS")]
    from: Option<IpAddr>,
    /// Show every step, not only the first failure
    #[arg(long)]
    all: bool,
    /// Check only the cluster state; do not query agents or send probes
    #[arg(long)]
    quiet: bool,
    /// Use exit codes 4 to 6 to report why a check was incomplete (for the kubectl plugin)
    #[arg(long, hide = true)]
    detailed_exit_code: bool,
    #[command(flatten)]
    cluster: ClusterAccess,
    #[command(flatten)]
    paths: PathFlags,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Output,
}

/// Maximum number of VIP and port combinations to test.
const MAX_PORTS: usize = 8;
/// Exit code of `announcer explain` if one of its checks failed.
const STEP_FAILED: u8 = 1;
/// Exit code if `announcer explain` could not run its checks, for example because the API server is unreachable.
pub(super) const FAILED: u8 = 2;
/// Exit code of `announcer explain` if no check failed, but some checks could not be run.
const INCONCLUSIVE: u8 = 3;

/// The output of `announcer explain`. The JSON field names are a stable interface.
#[derive(Debug, PartialEq, Serialize)]
struct Report {
    /// True if no check failed.
    passed: bool,
    /// A description of the first failed check and how to fix it, or a success message.
    summary: String,
    findings: Vec<Finding>,
}

impl Explain {
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        let query = query(&self.target, self.namespace.as_deref(), self.from)?;
        let (state, Explanation { mut findings, paths, routed }) = self.cluster.with_api(async |api| {
            let state = self.cluster.state(&api, &[]).await?;
            let settings = IpamSettings::new(&state, jiff::Timestamp::now().as_second());
            let mut explanation = explain(&state, &settings, Moment::default(), &query);
            for path in explanation.paths.iter_mut().take(MAX_PORTS) {
                path.network_policies = network_policies::of_service(&api.client, &path.service).await;
            }
            Ok((state, explanation))
        })?;
        let agents = Agents::new(self.paths.load()?.control_socket());
        self.add_live_checks(&state, &paths, &agents, &mut findings);
        if !self.quiet && !is_broken(&findings) {
            findings.extend(routed.into_iter().map(connections::only_routed));
        }
        let report = Report::new(findings);
        show::print(self.output, &report, |report| if self.all { table(report) } else { report.summary.clone() })?;
        if !self.all && self.output == Output::Table {
            // Print the test connections to stderr, so that they can be recognized in logs while stdout stays one line.
            let trials = report.findings.iter().filter(|finding| finding.step == Step::TestConnection);
            trials.for_each(|trial| eprintln!("{}", trial.text));
        }
        Ok(ExitCode::from(if self.detailed_exit_code { report.detailed_code() } else { report.code() }))
    }

    /// Runs packet traces, ARP or NDP probes and test connections, and adds their results to `findings`. These checks
    /// run only if this machine is a cluster node.
    fn add_live_checks(&self, state: &ClusterState, paths: &[Path], agents: &Agents, findings: &mut Vec<Finding>) {
        let can_try = |path: &&Path| Request::of(&path.port).is_some();
        let mut probed = BTreeSet::new();
        for path in paths.iter().take(MAX_PORTS) {
            if is_broken(findings) {
                return;
            }
            // Probe ARP or NDP once per VIP. Report an untestable port only if the VIP has no testable one.
            let is_first = probed.insert(path.vip);
            let is_tried = can_try(&path) || !paths.iter().filter(can_try).any(|other| other.vip == path.vip);
            if !self.quiet {
                findings.extend(self.run_live_checks(state, path, agents, (is_first, is_tried)));
            }
            if !is_broken(findings) && is_first {
                findings.extend(path.conflict.as_deref().map(lan::conflict));
            }
        }
        if let Some(next) = paths.get(MAX_PORTS).filter(|_| !is_broken(findings) && !self.quiet) {
            findings.push(connections::too_many(next));
        }
        let tried: Vec<&Path> = paths.iter().filter(can_try).collect();
        if paths.len() > 1
            && !tried.is_empty()
            && !self.quiet
            && findings.iter().all(|finding| finding.verdict == Verdict::Passed)
        {
            findings.push(connections::all_work(&tried));
        }
        if let Some(client) = self.from.filter(|_| !is_broken(findings) && !self.quiet)
            && let Some(path) = paths.iter().find(|path| path.port.protocol == Protocol::Tcp)
            && own_interface(state, path.vip).is_some()
        {
            let all = Connections {
                client,
                client_ports: (0, u16::MAX),
                vip: path.vip,
                protocol: path.port.protocol.number(),
                forget: false,
            };
            findings.push(connections::of_client(state, path, client, &datapath::observed(state, path, all, agents)));
        }
    }

    fn run_live_checks(
        &self,
        state: &ClusterState,
        path: &Path,
        agents: &Agents,
        (is_first, is_tried): (bool, bool),
    ) -> Vec<Finding> {
        let Some((name, interface)) = own_interface(state, path.vip) else {
            return is_first.then(|| lan::not_a_node(path.vip)).into_iter().collect();
        };
        let own = client_probe::own_address(&interface, path.vip).filter(|own| admits(state, path, *own));
        let Followed { finding, ports } = datapath::follow(state, path, (self.from, own), agents);
        let mut findings = Vec::from_iter(finding);
        if !is_broken(&findings) {
            findings.extend(LocalNode { name, interface, own, ports, agents }.probe_lan(
                state,
                path,
                (is_first, is_tried),
            ));
        }
        findings
    }
}

fn is_broken(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.verdict == Verdict::Failed)
}

/// The node on which the command runs.
struct LocalNode<'a> {
    name: String,
    interface: Interface,
    /// The local node's IP address, or `None` if the Service's source ranges exclude that address.
    own: Option<IpAddr>,
    /// For each backend, a source port that makes the load balancer send a connection from this node to that backend.
    ports: BTreeMap<connections::Target, u16>,
    agents: &'a Agents,
}

impl LocalNode<'_> {
    /// Checks from this node that the VIP is reachable on the LAN, by sending ARP or NDP probes and opening test
    /// connections.
    fn probe_lan(&self, state: &ClusterState, path: &Path, (is_first, is_tried): (bool, bool)) -> Vec<Finding> {
        if !lan::can_probe(&self.name, path) {
            let unseen = is_first.then(|| lan::unseen(state, &self.name, path.vip));
            return unseen.into_iter().chain(own_pods(state, path, &self.name)).collect();
        }
        let Some(leader) = mac_of(state, &path.leader, path.vip) else { return Vec::new() };
        let mut findings = Vec::new();
        if is_first {
            findings.push(match self.who_answers(state, path, leader) {
                Ok(answers) => lan::neighbours(state, path, &answers),
                Err(error) => return vec![lan::probe_failed(&self.name, &error.to_string())],
            });
        }
        if is_tried && !is_broken(&findings) {
            findings.extend(self.connect(state, path, leader));
        }
        findings
    }

    fn who_answers(&self, state: &ClusterState, path: &Path, leader: Mac) -> std::io::Result<NeighbourReplies> {
        /// Maximum number of agentless nodes to probe.
        ///
        /// The MAC addresses of nodes that run no agent are resolved to find out whether one of these nodes answers ARP
        /// or NDP requests for the VIP.
        const MAX_NODES: usize = 8;
        let who_has = |address, host| client_probe::who_has(&self.interface, address, host);
        let broadcast = who_has(path.vip, None)?;
        let mut answers = NeighbourReplies { local_node: self.name.clone(), broadcast, ..NeighbourReplies::default() };
        if answers.broadcast.is_empty() {
            answers.leader_unicast = !who_has(path.vip, Some(leader))?.is_empty();
        }
        if answers.broadcast.iter().all(|mac| *mac == leader) {
            return Ok(answers);
        }
        let is_of_family = |address: &&IpAddr| address.is_ipv4() == path.vip.is_ipv4();
        let cluster_ips = state.services.get(&path.service).into_iter().flat_map(|service| &service.cluster_ips);
        if let Some(cluster_ip) = cluster_ips.into_iter().find(is_of_family) {
            answers.to_cluster_ip = who_has(*cluster_ip, None)?;
        }
        let without_agent = state.nodes.iter().filter(|(name, _)| !state.heartbeats.contains_key(*name));
        for (name, node) in without_agent.take(MAX_NODES) {
            if let Some(address) = node.addresses.iter().find(is_of_family) {
                answers.without_agent.extend(who_has(*address, None)?.into_iter().map(|mac| (mac, name.clone())));
            }
        }
        Ok(answers)
    }

    /// Opens test connections to the VIP as a client on the LAN would. Opens only as many as are needed to reach every
    /// pod.
    fn connect(&self, state: &ClusterState, path: &Path, leader: Mac) -> Vec<Finding> {
        let Self { name, interface, own, ports, agents } = self;
        let port = &path.port;
        let Some(request) = Request::of(port) else { return vec![connections::cannot_try(path)] };
        let Some(client) = *own else {
            let has_address = client_probe::own_address(interface, path.vip).is_some();
            return has_address.then(|| connections::not_admitted(name, path)).into_iter().collect();
        };
        let trials = connections::to_open(state, path, name, ports);
        let has_only_own_pods = trials.is_empty() && !ports.is_empty();
        let own_ports = trials.iter().map(|(port, _)| *port).collect();
        let answers = match client_probe::connect(interface, (path.vip, port.port, request), leader, &own_ports) {
            Ok(answers) => answers,
            Err(error) => return vec![lan::probe_failed(name, &error.to_string())],
        };
        let mut findings = Vec::new();
        let mut by_lan = None;
        if let (Some(first), Some(last)) = (own_ports.first(), own_ports.last()) {
            let opened = Connections {
                client,
                client_ports: (*first, *last),
                vip: path.vip,
                protocol: path.port.protocol.number(),
                forget: true,
            };
            let seen = datapath::observed(state, path, opened, agents);
            findings.push(connections::opened(name, path, client, &trials));
            let ending = |trial: TestConnection| match answers.get(&trial.0) {
                Some(true) => (trial, ConnectResult::Refused),
                Some(false) => (trial, ConnectResult::Accepted),
                None => (trial, ConnectResult::TimedOut),
            };
            let endings: Vec<_> = trials.into_iter().map(ending).collect();
            by_lan = connections::judge(state, path, (name, client), &endings, &seen);
        }
        if by_lan.as_ref().is_none_or(|finding| finding.verdict != Verdict::Failed) {
            findings.extend(own_pods(state, path, name));
            if is_broken(&findings) {
                return findings;
            }
            by_lan = by_lan.or_else(|| has_only_own_pods.then(|| connections::only_own_pods(name, path)));
        }
        findings.extend(by_lan);
        findings
    }
}

/// Whether the Service's source ranges allow `client`.
fn admits(state: &ClusterState, path: &Path, client: IpAddr) -> bool {
    state.services.get(&path.service).is_none_or(|service| service.admits(client))
}

/// Tests the Service's pods on this node by connecting to their pod IPs. A test connection that this node sends to the
/// VIP over the LAN cannot reach these pods.
fn own_pods(state: &ClusterState, path: &Path, local_node: &str) -> Option<Finding> {
    const MAX_PODS: usize = 8;
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
    let is_own = |endpoint: &&Endpoint| {
        endpoint.ready
            && endpoint.node.as_deref() == Some(local_node)
            && endpoint.ip.is_ipv4() == path.vip.is_ipv4()
            && (&endpoint.port_name, endpoint.protocol) == (&path.port.name, Protocol::Tcp)
    };
    let mut pods = OwnPods::default();
    for endpoint in state.endpoints.get(&path.service).into_iter().flatten().filter(is_own).take(MAX_PODS) {
        match TcpStream::connect_timeout(&(endpoint.ip, endpoint.port).into(), CONNECT_TIMEOUT) {
            Ok(_) => pods.accepted += 1,
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => pods.refused += 1,
            Err(_) => pods.silent += 1,
        }
    }
    connections::own_pods(local_node, path, pods)
}

/// Returns this node's name and the interface through which the node reaches `vip`.
///
/// Returns `None` if this machine is not a cluster node, or if other nodes have an interface in the VIP's subnet and
/// this node does not.
fn own_interface(state: &ClusterState, vip: IpAddr) -> Option<(String, Interface)> {
    let interfaces = client_probe::interfaces();
    let served = state.heartbeats.iter().flat_map(|(node, heartbeat)| {
        heartbeat.report.links.iter().filter(|link| link.up).map(move |link| (node, link))
    });
    let mut own: Vec<(&String, &LinkReport, &Interface)> = served
        .filter_map(|(node, link)| {
            let interface =
                interfaces.iter().find(|interface| interface.mac == link.mac && interface.name == link.name)?;
            Some((node, link, interface))
        })
        .collect();
    let is_near = |link: &LinkReport| link.networks().any(|net| net.contains(&vip));
    if state.heartbeats.values().flat_map(|heartbeat| &heartbeat.report.links).any(is_near) {
        own.retain(|(_, link, _)| is_near(link));
    }
    own.first().map(|(node, _, interface)| ((*node).clone(), (*interface).clone()))
}

/// Returns the MAC address of the interface on which `node` would announce `vip`.
fn mac_of(state: &ClusterState, node: &str, vip: IpAddr) -> Option<Mac> {
    let links = || state.heartbeats.get(node).into_iter().flat_map(|heartbeat| &heartbeat.report.links);
    let is_near = |link: &&LinkReport| link.up && link.networks().any(|net| net.contains(&vip));
    links().find(is_near).or_else(|| links().find(|link| link.up)).map(|link| link.mac)
}

/// Parses a target such as `10.0.10.200:443`, `[fd00::1]:443`, `shop/web:80`, `web.home.lan` or
/// `https://web.home.lan/login`.
fn query(text: &str, namespace: Option<&str>, client: Option<IpAddr>) -> anyhow::Result<Query> {
    if let Some((scheme, rest)) = text.split_once("://") {
        let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let of_scheme = [("http", 80), ("https", 443)].into_iter().find(|(name, _)| *name == scheme);
        let query = query(host, namespace, client)?;
        return Ok(Query { port: query.port.or(of_scheme.map(|(_, port)| port)), ..query });
    }
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok(Query { target: Target::Address(address.ip()), port: Some(address.port()), client });
    }
    if let Ok(address) = text.trim_matches(['[', ']']).parse() {
        return Ok(Query { target: Target::Address(address), port: None, client });
    }
    let (name, port) = match text.rsplit_once(':') {
        Some((name, port)) => {
            let port =
                port.parse().map_err(|_| anyhow::anyhow!("invalid port {port:?} in {text:?}: expected a number"))?;
            (name, Some(port))
        }
        None => (text, None),
    };
    let target = match name.split_once('/') {
        Some((namespace, name)) => {
            Target::Service(ObjectName { namespace: namespace.to_owned(), name: name.to_owned() })
        }
        None if name.contains('.') => {
            let found = (name, 0).to_socket_addrs().map(|found| found.map(|address| address.ip()).collect());
            Target::Name(name.to_owned(), found.unwrap_or_default())
        }
        None => {
            Target::Service(ObjectName { namespace: namespace.unwrap_or("default").to_owned(), name: name.to_owned() })
        }
    };
    Ok(Query { target, port, client })
}

impl Report {
    fn new(findings: Vec<Finding>) -> Self {
        let with = |verdict| findings.iter().find(|finding| finding.verdict == verdict);
        let passed = with(Verdict::Failed).is_none();
        let summary = match (with(Verdict::Failed), with(Verdict::Unknown)) {
            (Some(broken), _) => broken.text.clone(),
            (None, Some(unseen)) => format!("No problems found in the cluster state. {}", unseen.text),
            (None, None) => findings.last().map(|last| last.text.clone()).unwrap_or_default(),
        };
        Self { passed, summary, findings }
    }

    /// Returns the exit code for `--detailed-exit-code`, in which codes 4 to 6 indicate why a check was incomplete.
    ///
    /// The kubectl plugin uses the code to decide whether to repeat the command on another node.
    fn detailed_code(&self) -> u8 {
        let has = |reason| self.findings.iter().any(|finding| finding.reason == Some(reason));
        let first_unseen = self.findings.iter().find(|finding| finding.verdict == Verdict::Unknown);
        match (self.code(), first_unseen.and_then(|finding| finding.reason)) {
            (0, _) if has(Reason::LocalPodsConnected) => 4,
            (INCONCLUSIVE, Some(Reason::OnlyLocalPods)) => 5,
            (INCONCLUSIVE, Some(Reason::BgpOnly)) => 6,
            (code, _) => code,
        }
    }

    fn code(&self) -> u8 {
        match self.passed {
            false => STEP_FAILED,
            true if self.findings.iter().any(|finding| finding.verdict == Verdict::Unknown) => INCONCLUSIVE,
            true => 0,
        }
    }
}

fn table(report: &Report) -> String {
    let line = |finding: &Finding| {
        let mark = match finding.verdict {
            Verdict::Passed => "ok",
            Verdict::Failed => "FAILED",
            Verdict::Unknown => "?",
        };

        format!("{mark:<7} {:<15} {}\n", finding.step.to_string(), finding.text)
    };
    report.findings.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explain_target_is_parsed_as_ip_address_service_name_or_url() {
        let target = |text| query(text, None, None).map(|query| (query.target, query.port)).unwrap();
        let service = |namespace: &str, name: &str| {
            Target::Service(ObjectName { namespace: namespace.to_owned(), name: name.to_owned() })
        };
        let address = |text: &str| Target::Address(text.parse().unwrap());
        assert_eq!(target("10.0.10.200"), (address("10.0.10.200"), None));
        assert_eq!(target("10.0.10.200:443"), (address("10.0.10.200"), Some(443)));
        assert_eq!(target("fd00::1"), (address("fd00::1"), None));
        assert_eq!(target("[fd00::1]:443"), (address("fd00::1"), Some(443)));
        assert_eq!(target("shop/web:80"), (service("shop", "web"), Some(80)));
        assert_eq!(target("web"), (service("default", "web"), None));
        assert_eq!(target("https://10.0.10.200/login?next=a:b"), (address("10.0.10.200"), Some(443)));
        assert_eq!(target("http://[fd00::1]:8080"), (address("fd00::1"), Some(8080)));
        assert!(query("shop/web:http", None, None).unwrap_err().to_string().contains("\"http\""));
    }

    #[test]
    fn explain_summary_and_exit_code_report_most_severe_finding() {
        let finding = |verdict, text: &str| Finding { step: Step::Port, verdict, reason: None, text: text.to_owned() };
        let (passed, unseen) = (finding(Verdict::Passed, "fine"), finding(Verdict::Unknown, "Run on another node."));
        let report = |findings: &[&Finding]| {
            let report = Report::new(findings.iter().map(|finding| (*finding).clone()).collect());
            (report.code(), report.summary)
        };
        assert_eq!(report(&[&passed, &finding(Verdict::Failed, "Fix it.")]), (STEP_FAILED, "Fix it.".to_owned()));
        assert_eq!(report(&[&passed]), (0, "fine".to_owned()));
        let (code, summary) = report(&[&passed, &unseen]);
        assert!(code == INCONCLUSIVE && summary.ends_with("Run on another node."), "{summary}");
    }
}
