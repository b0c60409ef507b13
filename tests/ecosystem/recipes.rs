//! Applies the manifests in docs/recipes, and connects to their Services as a LAN client.

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::Cluster,
    kube::{
        Binaries, Kind,
        objects::{self, NAMESPACE, State},
    },
    lab::{POD_PORT, Pod, Process, Shape, client_address, traffic::fetch},
    pages::{
        Place, Terminal,
        blocks::{HOME_ASSISTANT_OBJECTS, MULTUS_NETWORK, PI_HOLE_OBJECTS, SHARED_IP_OBJECTS, TRAEFIK_VALUES},
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn cases() -> Vec<Case> {
    let case = |name: &str, show: fn(&Cluster) -> anyhow::Result<()>| {
        Case::new(Suite::Ecosystem, name, move |scope: &mut Scope| show(cluster(scope)?)).group("recipes").limit(180)
    };
    vec![
        case("pi_hole_recipe_answers_and_logs_client_ip", pi_hole),
        case("traefik_recipe_reaches_both_replicas_with_client_ip", traefik),
        case("home_assistant_recipe_serves_vip_and_macvlan_ip", home_assistant),
        case("shared_ip_recipe_sends_each_port_to_its_pod", shared_ip),
    ]
}

fn cluster(scope: &mut Scope) -> anyhow::Result<&mut Cluster> {
    scope.shared(|scope| {
        let mut cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
        cluster.add_pods(&[1, 2])?;
        Ok(cluster)
    })
}

/// Returns a code block, with its addresses moved to the lab's LAN.
fn in_lab(block: Place) -> anyhow::Result<String> {
    Ok(block.text()?.replace("10.0.10.", "10.25.150."))
}

fn apply(cluster: &Cluster, block: Place) -> anyhow::Result<()> {
    let terminal = Terminal::new(cluster)?;
    terminal.write("recipe.yaml", &in_lab(block)?)?;
    terminal.run("kubectl apply --warnings-as-errors -f recipe.yaml").map(drop)
}

/// Maps every port of a Service to `target_port` of `pods`, and returns the IP that the Service has requested.
fn add_endpoints(cluster: &Cluster, name: &str, pods: &[&Pod], target_port: u16) -> anyhow::Result<Ipv4Addr> {
    let service = cluster.api().get(Kind::Service, Some(NAMESPACE), name)?.context("the recipe has no such Service")?;
    let ports = service["spec"]["ports"].as_array().into_iter().flatten();
    let mut slice = objects::slice(name, &pods.iter().map(|pod| (*pod, State::Ready)).collect::<Vec<_>>());
    slice["ports"] =
        ports.map(|port| json!({"name": port["name"], "protocol": port["protocol"], "port": target_port})).collect();
    cluster.api().apply(&slice)?;
    Ok(service["metadata"]["annotations"]["announcer.dev/ips"].as_str().context("no IP is requested")?.parse()?)
}

/// Waits until exactly `pods` have answered requests to `to`, and have seen the client's source IP.
fn wait_served(cluster: &Cluster, to: (Ipv4Addr, u16), pods: &[&Pod]) -> anyhow::Result<()> {
    let expected: BTreeSet<_> = pods.iter().map(|pod| (pod.name.clone(), client_address(1).into())).collect();
    let mut seen = BTreeSet::new();
    wait_for(&format!("{to:?} is served"), WITHIN, || {
        let response = fetch(cluster.lab.client(), to.into(), REQUEST_TIMEOUT)?;
        seen.insert((response.pod, response.client.ip()));
        ensure!(seen == expected, "the pods and source IPs are {seen:?}");
        Ok(true)
    })
}

/// Queries the A record of `nas.` over UDP, then over TCP, and returns both responses (RFC 1035 section 4).
fn resolve(server: SocketAddr) -> anyhow::Result<[Vec<u8>; 2]> {
    const QUERY: &[u8] = b"id\x01\0\0\x01\0\0\0\0\0\0\x03nas\0\0\x01\0\x01";
    let (udp, mut datagram) = (UdpSocket::bind("0.0.0.0:0")?, [0; 512]);
    udp.connect(server)?;
    udp.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    udp.send(QUERY)?;
    let received = udp.recv(&mut datagram)?;

    let (mut tcp, mut length) = (TcpStream::connect_timeout(&server, REQUEST_TIMEOUT)?, [0; 2]);
    tcp.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    tcp.write_all(&u16::try_from(QUERY.len())?.to_be_bytes())?;
    tcp.write_all(QUERY)?;
    tcp.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    tcp.read_exact(&mut message)?;
    Ok([datagram[..received].to_vec(), message])
}

/// Pi-hole's listening modes are dnsmasq options (`src/config/dnsmasq_config.c` in pi-hole/FTL).
fn pi_hole(cluster: &Cluster) -> anyhow::Result<()> {
    const RECORD: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);
    const LOCAL: &str = "--local-service";
    const ALL: &str = "--except-interface=nonexisting";
    apply(cluster, PI_HOLE_OBJECTS)?;
    let pod = &cluster.pods[0];
    let vip = add_endpoints(cluster, "pihole", &[pod], 53)?;
    let query = || cluster.lab.client().run(|| resolve((vip, 53).into()));
    let start = |name: &str, mode: &str| {
        let mut command = pod.namespace.command(Binaries::program("dnsmasq")?);
        command.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--log-queries", mode]);
        command.arg(format!("--host-record=nas,{RECORD}"));
        Process::start(cluster.lab.run, name, command)
    };

    let mut server = start("dnsmasq-default", LOCAL)?;
    wait_for("dnsmasq ignores the client", WITHIN, || Ok(query().is_err() && server.log().contains("non-local")))?;
    server.kill();

    let permits_all = PI_HOLE_OBJECTS.text()?.contains("{name: FTLCONF_dns_listeningMode, value: ALL}");
    let server = start("dnsmasq-recipe", if permits_all { ALL } else { LOCAL })?;
    wait_for("dnsmasq answers and logs the client", WITHIN, || {
        let is_answered = query()?.iter().all(|response| response.ends_with(&RECORD.octets()));
        Ok(is_answered && server.log().contains(&format!("nas from {}", client_address(1))))
    })
}

fn traefik(cluster: &Cluster) -> anyhow::Result<()> {
    let values: Value = serde_saphyr::from_str(&in_lab(TRAEFIK_VALUES)?)?;
    // The part of the chart's Service that announcer reads.
    cluster.api().apply(&json!({
        "kind": "Service",
        "metadata": {"name": "traefik", "namespace": NAMESPACE, "annotations": values["service"]["annotations"]},
        "spec": {"type": "LoadBalancer", "ports": [{"name": "web", "port": 80, "targetPort": "web"}]},
    }))?;
    let pods: Vec<&Pod> = cluster.pods.iter().collect();
    wait_served(cluster, (add_endpoints(cluster, "traefik", &pods, POD_PORT)?, 80), &pods)
}

/// Runs a chain of CNI plugins for the pod's interface `net1`, as Multus does, and returns the last result.
fn attach(cluster: &Cluster, pod: &Pod, network: &Value) -> anyhow::Result<Value> {
    let mut node = Terminal::new(cluster)?.on(&cluster.node(&pod.node)?.namespace);
    node.prelude = format!(
        "export CNI_COMMAND=ADD CNI_CONTAINERID=pod CNI_IFNAME=net1 CNI_NETNS=/run/netns/{} CNI_PATH='{}'",
        pod.namespace.name(),
        Binaries::program("containerd")?.with_file_name("../containerd/usr/lib/cni").display(),
    );
    network["plugins"].as_array().into_iter().flatten().try_fold(Value::Null, |previous, plugin| {
        let mut config = plugin.clone();
        config["cniVersion"] = network["cniVersion"].clone();
        config["name"] = network["name"].clone();
        config["prevResult"] = previous;
        Ok(serde_json::from_str(&node.run(&format!("\"$CNI_PATH\"/{} <<< '{config}'", plugin["type"]))?)?)
    })
}

fn home_assistant(cluster: &Cluster) -> anyhow::Result<()> {
    let pod = Pod::start(&cluster.lab, cluster.lab.node(2), 2)?;
    let definition: Value = serde_saphyr::from_str(&in_lab(MULTUS_NETWORK)?)?;
    let network = serde_json::from_str(definition["spec"]["config"].as_str().context("no CNI configuration")?)?;
    let result = attach(cluster, &pod, &network)?;
    let own: ipnet::Ipv4Net = result["ips"][0]["address"].as_str().context("net1 has no address")?.parse()?;
    // Requests alone would succeed without `sbr`, because the datapath is attached to the macvlan's parent.
    let route = pod.namespace.text(&format!("ip route get {} from {}", client_address(1), pod.address))?;
    ensure!(route.contains("dev eth0"), "replies take the route {route}");

    apply(cluster, HOME_ASSISTANT_OBJECTS)?;
    wait_served(cluster, (add_endpoints(cluster, "home-assistant", &[&pod], POD_PORT)?, 8123), &[&pod])?;
    wait_served(cluster, (own.addr(), POD_PORT), &[&pod])
}

fn shared_ip(cluster: &Cluster) -> anyhow::Result<()> {
    apply(cluster, SHARED_IP_OBJECTS)?;
    let (proxy, git) = (&cluster.pods[0], &cluster.pods[1]);
    let vip = add_endpoints(cluster, "proxy", &[proxy], POD_PORT)?;
    add_endpoints(cluster, "git", &[git], POD_PORT)?;
    wait_served(cluster, (vip, 443), &[proxy])?;
    wait_served(cluster, (vip, 22), &[git])
}
