//! One case for each cause: the sentence names it and the remedy.

mod connections;
mod lan;
mod programs;

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use super::{Explanation, Link, Question, Target, Verdict, explain};
use crate::{
    ipam::{Classless, IpamSettings},
    names,
    state::{
        Block, ClusterState, Condition, ConflictingHost, Endpoint, Family, Heartbeat, Ingress, LinkReport, Mac, Moment,
        Node, NodeReport, ObjectName, Policy, Pool, PortFirewall, Protocol, Selector, Service, ServicePort,
        TrafficPolicy, VipLease,
    },
};

const VIP: &str = "192.0.2.200";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn web() -> ObjectName {
    ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() }
}

fn mac(node: u8) -> Mac {
    Mac([2, 0, 0, 0, 0, node])
}

fn endpoint(node: u8) -> Endpoint {
    Endpoint {
        port_name: "http".to_owned(),
        protocol: Protocol::Tcp,
        ip: ip(&format!("10.244.{node}.5")),
        port: 8080,
        node: Some(format!("n{node}")),
        pod: None,
        ready: true,
        serving: true,
        terminating: false,
    }
}

/// Nodes n1 to n3; n1 leads the address of shop/web, whose pods are on n1 and n2.
fn working() -> ClusterState {
    let mut state = ClusterState::default();
    for node in 1..=3_u8 {
        let link = LinkReport {
            name: "eth0".to_owned(),
            mac: mac(node),
            addresses: vec![format!("192.0.2.{node}/24").parse().unwrap()],
            up: true,
            mtu: 1_500,
            prefixes: Vec::new(),
        };
        let report = NodeReport { ready: true, links: vec![link], ..NodeReport::default() };
        state.heartbeats.insert(format!("n{node}"), Heartbeat { report, ..Heartbeat::default() });
        let object = Node {
            addresses: vec![ip(&format!("192.0.2.{node}"))],
            pod_cidrs: vec![format!("10.244.{node}.0/24").parse().unwrap()],
            ready: true,
            ..Node::default()
        };
        state.nodes.insert(format!("n{node}"), object);
    }
    let block = Block { first: ip(VIP), last: ip("192.0.2.209"), cidr: None };
    let pool = Pool { blocks: vec![block], auto_assign: true, allow_first_last: true, ..Pool::default() };
    state.pools.insert("lan".to_owned(), Pool { max_addresses: 8, ..pool });
    let port = ServicePort { name: "http".to_owned(), protocol: Protocol::Tcp, port: 80, node_port: None };
    let service = Service {
        load_balancer: true,
        class: Some(names::CLASS.to_owned()),
        families: vec![Family::V4],
        ports: vec![port],
        has_selector: true,
        ingress: vec![Ingress { ip: ip(VIP), ip_mode: None }],
        ..Service::default()
    };
    state.services.insert(web(), service);
    let lease = VipLease { services: [web()].into(), holder: Some("n1".to_owned()), term: 1, ..VipLease::default() };
    state.vip_leases.insert(ip(VIP), lease);
    state.endpoints.insert(web(), vec![endpoint(1), endpoint(2)]);
    state
}

fn asked(state: &ClusterState, question: &Question) -> Explanation {
    let settings = IpamSettings { classless: Classless::Auto, ..IpamSettings::default() };
    explain(state, &settings, Moment(Duration::ZERO), question)
}

fn question() -> Question {
    Question { target: Target::Address(ip(VIP)), port: Some(80), client: None }
}

/// The one broken link and its sentence.
fn broken(state: &ClusterState, question: &Question) -> (Link, String) {
    let Explanation { findings, paths, .. } = asked(state, question);
    let (last, before) = findings.split_last().expect("nothing was found");
    assert!(before.iter().all(|finding| finding.verdict == Verdict::Works), "{findings:#?}");
    assert!(last.verdict == Verdict::Broken && paths.is_empty(), "{findings:#?}");
    (last.link, last.text.clone())
}

/// Changes the Service.
fn with(change: impl FnOnce(&mut Service)) -> ClusterState {
    let mut state = working();
    change(state.services.get_mut(&web()).unwrap());
    state
}

fn condition(kind: &str, message: &str) -> Condition {
    Condition {
        kind: kind.to_owned(),
        status: false,
        reason: String::new(),
        message: message.to_owned(),
        observed_generation: None,
        last_transition: None,
    }
}

#[test]
fn a_whole_chain_gives_the_way_to_try_on_the_lan() {
    for target in [Target::Address(ip(VIP)), Target::Service(web()), Target::Name("web.lan".to_owned(), vec![ip(VIP)])]
    {
        let explanation = asked(&working(), &Question { target, client: Some(ip("192.0.2.77")), ..question() });
        assert!(explanation.findings.iter().all(|finding| finding.verdict == Verdict::Works), "{explanation:#?}");
        let [path] = &explanation.paths[..] else { panic!("{explanation:#?}") };
        assert_eq!((path.vip, &*path.leader, path.port.port), (ip(VIP), "n1", 80));
    }
}

#[test]
fn without_a_port_the_question_is_about_each_port_of_all_services_that_were_given_the_address() {
    let all = Question { port: None, ..question() };
    let port =
        |name: &str, port: u16| ServicePort { name: name.to_owned(), port, protocol: Protocol::Tcp, node_port: None };
    let mut state = with(|service| service.ports.push(port("https", 443)));
    assert_eq!(broken(&state, &all), (Link::Endpoints, "No pod serves port 443 of shop/web: its `targetPort` must be a port's number, or the name that it has in the pods.".to_owned()));
    let https = Endpoint { port_name: "https".to_owned(), ..endpoint(2) };
    state.endpoints.get_mut(&web()).unwrap().push(https.clone());
    let ports = |state: &ClusterState| -> Vec<u16> {
        let explanation = asked(state, &all);
        assert!(explanation.findings.iter().all(|finding| finding.verdict == Verdict::Works), "{explanation:#?}");
        explanation.paths.iter().map(|path| path.port.port).collect()
    };
    assert_eq!(ports(&state), [80, 443]);

    let mail = ObjectName { namespace: "shop".to_owned(), name: "mail".to_owned() };
    let other = Service { ports: vec![port("smtp", 25)], ..state.services[&web()].clone() };
    state.services.insert(mail.clone(), Service { external_ips: vec![ip(VIP)], ingress: vec![], ..other.clone() });
    assert_eq!(ports(&state), [80, 443], "anybody can write the address into externalIPs");
    let of_mail = Question { port: Some(25), ..question() };
    assert!(broken(&state, &of_mail).1.contains("stands in `spec.externalIPs`, but belongs to shop/web"));
    state.services.insert(mail.clone(), other);
    assert!(broken(&state, &all).1.starts_with("No pod has the labels that shop/mail selects"));
    state.endpoints.insert(mail, vec![Endpoint { port_name: "smtp".to_owned(), ..https }]);
    assert_eq!(ports(&state), [25, 80, 443]);
}

#[test]
fn a_client_is_not_told_of_faults_of_the_other_ip_family() {
    let mut state = with(|service| service.ingress.push(Ingress { ip: ip("fd00::200"), ip_mode: None }));
    let lease = state.vip_leases[&ip(VIP)].clone();
    state.vip_leases.insert(ip("fd00::200"), lease);
    let of_service =
        |client: Option<&str>| Question { target: Target::Service(web()), client: client.map(ip), ..question() };
    assert!(broken(&state, &of_service(None)).1.contains("has an IPv6 address, and its pods have none"));
    let explanation = asked(&state, &of_service(Some("192.0.2.77")));
    assert_eq!(explanation.paths.iter().map(|path| path.vip).collect::<Vec<_>>(), [ip(VIP)], "{explanation:#?}");
}

#[test]
fn each_cause_in_the_clusters_state_is_named_with_its_remedy() {
    let named = |host: &str, addresses: &[&str]| {
        let addresses = addresses.iter().map(|text| ip(text)).collect();
        Question { target: Target::Name(host.to_owned(), addresses), ..question() }
    };
    let of_service = || Question { target: Target::Service(web()), ..question() };
    let without_address = |change: fn(&mut ClusterState)| {
        let mut state = with(|service| service.ingress.clear());
        state.vip_leases.clear();
        change(&mut state);
        state
    };
    let selector = || Selector { match_labels: [("color".to_owned(), "blue".to_owned())].into(), expressions: vec![] };
    let from = |client: &str| Question { client: Some(ip(client)), ..question() };
    let endpoints = |of: Vec<Endpoint>| ClusterState { endpoints: BTreeMap::from([(web(), of)]), ..working() };
    let lease = |change: fn(&mut VipLease)| {
        let mut state = working();
        change(state.vip_leases.get_mut(&ip(VIP)).unwrap());
        state
    };
    let host = || ConflictingHost { mac: mac(99), node: "n1".to_owned(), link: "eth0".to_owned() };
    let cases: Vec<(ClusterState, Question, Link, &str)> = vec![
        // It is not the path.
        (working(), named("web.lan", &["192.0.2.9"]), Link::Target, "web.lan is 192.0.2.9, which no Service has"),
        (
            with(|service| {
                _ = service.annotations.insert("external-dns.alpha.kubernetes.io/hostname".into(), "web.lan".into());
            }),
            named("web.lan", &["192.0.2.9"]),
            Link::Target,
            "but shop/web has 192.0.2.200: correct the DNS record",
        ),
        (working(), named("web.lan", &[]), Link::Target, "The DNS has no address for web.lan"),
        (
            working(),
            Question { target: Target::Address(ip("192.0.2.2")), ..question() },
            Link::Target,
            "192.0.2.2 is the address of node n2",
        ),
        (
            working(),
            Question { target: Target::Address(ip("192.0.2.205")), ..question() },
            Link::Target,
            "an address of pool lan that nobody uses",
        ),
        (working(), from("192.0.2.3"), Link::Client, "192.0.2.3 is node n3: from inside the cluster"),
        (working(), from("10.244.2.9"), Link::Client, "10.244.2.9 is a pod"),
        (working(), from("fd00::7"), Link::Client, "fd00::7 speaks IPv6, and shop/web has only IPv4 addresses"),
        (
            with(|service| service.cluster_ips = vec![ip("10.96.0.9")]),
            Question { target: Target::Address(ip("10.96.0.9")), ..question() },
            Link::Target,
            "10.96.0.9 is the ClusterIP of shop/web, which only the cluster's own pods and nodes reach: others use 192.0.2.200",
        ),
        // It has no address.
        (without_address(|state| state.pools.clear()), of_service(), Link::Address, "there is no LoadBalancerIPPool"),
        (
            ClusterState {
                pools: BTreeMap::from([("lan".to_owned(), Pool { selector: selector(), ..Pool::default() })]),
                ..without_address(|_| {})
            },
            of_service(),
            Link::Address,
            "no LoadBalancerIPPool selects this Service",
        ),
        (
            without_address(|state| {
                let block = Block { first: ip(VIP), last: ip(VIP), cidr: None };
                state.pools.get_mut("lan").unwrap().blocks = vec![block];
                let other = ObjectName { namespace: "shop".to_owned(), name: "other".to_owned() };
                let taken =
                    Service { ingress: vec![Ingress { ip: ip(VIP), ip_mode: None }], ..state.services[&web()].clone() };
                state.services.insert(other.clone(), taken);
                state.vip_leases.insert(ip(VIP), VipLease { services: [other].into(), ..VipLease::default() });
            }),
            of_service(),
            Link::Address,
            "pool lan has no free IPv4 address",
        ),
        (
            without_address(|state| {
                let service = state.services.get_mut(&web()).unwrap();
                _ = service.annotations.insert(names::IPS_ANNOTATION.to_owned(), "192.0.2.1".to_owned());
            }),
            of_service(),
            Link::Address,
            "192.0.2.1 is",
        ),
        (
            without_address(|state| state.services.get_mut(&web()).unwrap().class = Some("other/lb".to_owned())),
            of_service(),
            Link::Address,
            "its loadBalancerClass other/lb is not served",
        ),
        (
            ClusterState { vip_leases: BTreeMap::new(), ..working() },
            question(),
            Link::Address,
            "was not given by announcer",
        ),
        (
            with(|service| service.external_ips = vec![ip("192.0.2.250")]),
            of_service(),
            Link::Address,
            "192.0.2.250 of shop/web stands in `spec.externalIPs`, which no policy announces",
        ),
        (
            with(|service| {
                (service.load_balancer, service.ingress) = (false, Vec::new());
                _ = service.labels.insert("gateway.networking.k8s.io/gateway-name".to_owned(), "home".to_owned());
            }),
            of_service(),
            Link::Address,
            "not of type LoadBalancer, so it gets no address: look at the service type",
        ),
        (
            {
                let mut state = with(|service| service.ingress.clear());
                state.vip_leases.get_mut(&ip(VIP)).unwrap().holder = None;
                for heartbeat in state.heartbeats.values_mut() {
                    heartbeat.report.ready = false;
                    heartbeat.report.problems = vec!["link eth0 already has an XDP program".to_owned()];
                }
                state
            },
            of_service(),
            Link::Address,
            "n1: its datapath is not ready; `announcer status` there says why (link eth0 already has an XDP program)",
        ),
        // Nobody answers for it.
        (
            ClusterState {
                policies: BTreeMap::from([(
                    "other".to_owned(),
                    Policy { load_balancer_ips: true, service_selector: selector(), ..Policy::default() },
                )]),
                ..lease(|lease| lease.holder = None)
            },
            question(),
            Link::Announcement,
            "no L2AnnouncementPolicy selects this Service",
        ),
        (
            ClusterState {
                policies: BTreeMap::from([("lan".to_owned(), Policy::default())]),
                ..lease(|lease| lease.holder = None)
            },
            question(),
            Link::Announcement,
            "Policy lan selects this Service, but announces nothing: set its loadBalancerIPs to true",
        ),
        (
            ClusterState {
                policies: BTreeMap::from([(
                    "lan".to_owned(),
                    Policy { load_balancer_ips: true, interfaces: vec!["enp.*".to_owned()], ..Policy::default() },
                )]),
                ..lease(|lease| lease.holder = None)
            },
            question(),
            Link::Announcement,
            "n1: no link that a policy allows",
        ),
        (
            ClusterState {
                policies: BTreeMap::from([(
                    "lan".to_owned(),
                    Policy { load_balancer_ips: true, node_selector: selector(), ..Policy::default() },
                )]),
                ..lease(|lease| lease.holder = None)
            },
            question(),
            Link::Announcement,
            "n1: not selected by a policy's nodeSelector",
        ),
        (
            {
                let mut state = lease(|lease| lease.holder = None);
                let why = "no node can announce it: n1: its datapath is not ready";
                state.services.get_mut(&web()).unwrap().conditions = vec![condition(names::CONDITION_ANNOUNCED, why)];
                state
            },
            question(),
            Link::Announcement,
            "n1: its datapath is not ready",
        ),
        (
            {
                let mut state = lease(|lease| lease.holder = None);
                state.vip_leases.get_mut(&ip(VIP)).unwrap().conflict = Some(host());
                state
            },
            question(),
            Link::Announcement,
            "192.0.2.200 is not announced, as another host has it (02:00:00:00:00:63, heard on eth0 of n1)",
        ),
        // The leader has the packet.
        (
            working(),
            Question { port: Some(8080), ..question() },
            Link::Port,
            "Nobody serves port 8080: shop/web has 80.",
        ),
        (
            with(|service| service.source_ranges = Some(vec!["198.51.100.0/24".parse().unwrap()])),
            from("203.0.113.7"),
            Link::Client,
            "shop/web does not admit 203.0.113.7: add it to `spec.loadBalancerSourceRanges`",
        ),
        (
            endpoints(vec![Endpoint { node: Some("gone".to_owned()), ..endpoint(2) }]),
            question(),
            Link::Endpoints,
            "All endpoints of shop/web are on gone, of which the cluster has no Node",
        ),
        (endpoints(vec![]), question(), Link::Endpoints, "No pod has the labels that shop/web selects"),
        (
            endpoints(vec![Endpoint { ready: false, serving: false, ..endpoint(2) }]),
            question(),
            Link::Endpoints,
            "1 pod of shop/web, none is ready",
        ),
        (
            {
                let mut state = endpoints(vec![Endpoint { node: Some("w9".to_owned()), ..endpoint(2) }]);
                state.services.get_mut(&web()).unwrap().traffic_policy = TrafficPolicy::Local;
                state
            },
            question(),
            Link::Announcement,
            "n1: no ready pod of the Service, which has externalTrafficPolicy Local",
        ),
        (
            {
                let mut state = endpoints(vec![]);
                let labels = &mut state.services.get_mut(&web()).unwrap().labels;
                _ = labels.insert("gateway.networking.k8s.io/gateway-name".to_owned(), "home".to_owned());
                state
            },
            question(),
            Link::Endpoints,
            "describe gateway home",
        ),
        (
            {
                let mut state = working();
                state.heartbeats.get_mut("n2").unwrap().report.links[0].mtu = 1_450;
                let links = &mut state.heartbeats.get_mut("n3").unwrap().report.links;
                links.push(LinkReport {
                    mtu: 9_000,
                    addresses: vec!["198.51.100.3/24".parse().unwrap()],
                    ..links[0].clone()
                });
                state
            },
            question(),
            Link::PacketSize,
            "The link of n2 has an MTU of 1450",
        ),
        (
            {
                let mut state = working();
                state.heartbeats.get_mut("n2").unwrap().report.port_firewall = PortFirewall::Sources;
                state
            },
            question(),
            Link::Firewalls,
            "refuse packets with a client's address as source",
        ),
    ];
    let wrong = cases.into_iter().filter_map(|(state, question, link, expected)| {
        let (found, text) = broken(&state, &question);
        (found != link || !text.contains(expected)).then(|| format!("{expected:?} is not what {found:?} says: {text}"))
    });
    assert_eq!(wrong.collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn cilium_gateway_needs_no_endpoints() {
    let placeholder = Endpoint { port_name: String::new(), ip: ip("192.192.192.192"), node: None, ..endpoint(1) };
    for endpoints in [vec![], vec![placeholder]] {
        let mut state = working();
        let service = state.services.get_mut(&web()).unwrap();
        service.labels.insert(names::CILIUM_GATEWAY_LABEL.to_owned(), "home".to_owned());
        service.has_selector = false;
        state.endpoints.insert(web(), endpoints);
        let Explanation { findings, paths, .. } = asked(&state, &question());
        assert!(findings.iter().all(|finding| finding.verdict == Verdict::Works) && paths.len() == 1, "{findings:#?}");
    }
}

#[test]
fn deny_list_and_unknown_policy_are_explained() {
    let mut state = working();
    let mut verdict = |policy: &str, client: Option<&str>| {
        let service = state.services.get_mut(&web()).unwrap();
        service.source_ranges = Some(vec!["198.51.100.0/24".parse().unwrap()]);
        service.annotations.insert(names::SOURCE_RANGES_POLICY_ANNOTATION.to_owned(), policy.to_owned());
        let Explanation { findings, paths, .. } = asked(&state, &Question { client: client.map(ip), ..question() });
        assert!(paths.iter().all(|path| state.services[&web()].admits(super::programs::some_client(&state, path))));
        findings.iter().find(|finding| finding.verdict == Verdict::Broken).map(|finding| finding.link)
    };
    assert_eq!(verdict("deny", Some("198.51.100.7")), Some(Link::Client));
    assert_eq!(verdict("deny", Some("203.0.113.7")), None);
    assert_eq!(verdict("block", None), Some(Link::Client));
}
