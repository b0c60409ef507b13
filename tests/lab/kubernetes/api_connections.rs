//! Tests the TCP connections to the API server: dead peers and proxies.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, Plugin, SYSTEM},
    kube::Binaries,
    lab::{Namespace, Process},
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::{wait_for, wait_until},
};

/// Maximum time for which a connection to a dead peer may stay open.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    let case = |name, run| Case::new(Suite::Lab, name, run).group("one-node").limit(120);
    vec![
        case("api_connections_work_through_http_and_socks_proxies", proxies as fn(&mut Scope) -> _),
        case("api_connections_detect_dead_peer_and_reconnect", dead_peer),
    ]
}

/// Returns the local address of each established connection from a process to the API server, and the number of bytes
/// that it has received.
fn connections(namespace: &Namespace, process: u32) -> anyhow::Result<BTreeMap<SocketAddr, usize>> {
    let sockets = namespace.text("ss -HOtnip state established dport = :6443")?;
    let parse = |line: &str| {
        let local = line.split_whitespace().nth(2).context("ss printed no local address")?;
        let received = line.split_whitespace().find_map(|word| word.strip_prefix("bytes_received:"));
        Ok((local.parse()?, received.unwrap_or("0").parse()?))
    };
    sockets.lines().filter(|line| line.contains(&format!("pid={process},"))).map(parse).collect()
}

/// Identifies the connection of the agent's Lease watch, as the one that receives a large Lease.
fn lease_watch(cluster: &Cluster) -> anyhow::Result<SocketAddr> {
    const PADDING_BYTES: usize = 200_000;
    let of_agent = || connections(&cluster.lab.node(1).namespace, cluster.agents["n1"].id());
    let before = of_agent()?;
    let metadata = json!({"name": "large", "namespace": SYSTEM, "annotations": {"padding": "x".repeat(PADDING_BYTES)}});
    cluster.api().apply(&json!({"kind": "Lease", "metadata": metadata}))?;
    wait_until("the agent receives the large Lease", TIMEOUT, || {
        let has_grown = |(local, bytes): &(_, usize)| *bytes >= before.get(local).unwrap_or(&0) + PADDING_BYTES;
        Ok(of_agent()?.into_iter().find(has_grown).map(|(local, _)| local))
    })
}

/// Silently drops the packets of the connections with these client addresses, in both directions.
fn drop_packets<'a>(lan: &Namespace, clients: impl Iterator<Item = &'a SocketAddr>) -> anyhow::Result<()> {
    let clients: Vec<_> = clients.map(|client| format!("{} . {}", client.ip(), client.port())).collect();
    let clients = clients.join(", ");
    lan.text(&format!(
        "nft add table ip dead ; \
         add chain ip dead in {{ type filter hook input priority 0 ; }} ; \
         add chain ip dead out {{ type filter hook output priority 0 ; }} ; \
         add rule ip dead in ip saddr . tcp sport {{ {clients} }} drop ; \
         add rule ip dead out ip daddr . tcp dport {{ {clients} }} drop"
    ))
    .map(drop)
}

/// One of several API servers loses power. It had the plugin's exec stream, and all connections of the agent except the
/// Lease watch, whose idle timeout would restart the other watches. New connections succeed.
fn dead_peer(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::on_one_node(scope)?;
    let new_pod = served.cluster.add_pods(&[1])?;
    let cluster = &served.cluster;
    let plugin = Plugin::new(cluster)?;
    let mut monitor = Process::start(cluster.lab.run, "monitor", plugin.command(&["monitor"])?)?;
    wait_for("monitor prints packets", TIMEOUT, || served.fetch().map(|_| monitor.log().contains("default/web")))?;
    let open = || {
        let mut open = connections(&cluster.lab.node(1).namespace, cluster.agents["n1"].id())?;
        open.extend(connections(&cluster.lab.lan, monitor.id())?);
        anyhow::Ok(open)
    };
    let mut dead = open()?;
    dead.remove(&lease_watch(cluster)?);

    drop_packets(&cluster.lab.lan, dead.keys())?;
    let dropped = Instant::now();
    cluster.set_pods("web", &new_pod)?;
    wait_for("the dead connections are closed", DETECTION_TIMEOUT, || {
        let left = open()?.keys().filter(|local| dead.contains_key(local)).count();
        ensure!(left == 0, "{left} of {} are still open", dead.len());
        Ok(true)
    })?;
    let closed = dropped.elapsed();
    served.wait_pods(&[&cluster.pods[new_pod[0]].name])?;
    let updated = dropped.elapsed();
    ensure!(!monitor.wait(TIMEOUT)?.success(), "monitor did not report the lost connection");
    // A new Service needs the Service watch and the writers.
    cluster.wait_served(cluster.serve("later", &new_pod)?)?;
    cluster.lab.lan.text("nft delete table ip dead")?;
    scope.note(format!("{} connections closed after {closed:.1?}; endpoints updated after {updated:.1?}", dead.len()));
    Ok(())
}

/// `top` lists the agent pods and runs a command in them, so it covers both requests and exec.
fn proxies(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::on_one_node(scope)?.cluster;
    let lab = &cluster.lab;
    let start = |program: &str, arguments: &[&str]| {
        let mut command = lab.lan.command(Binaries::program(program)?);
        command.args(arguments);
        Process::start(lab.run, program, command)
    };
    let config = lab.run.directory().join("tinyproxy.conf");
    fs::write(&config, "Listen 127.0.0.1\nPort 3128\nBasicAuth user secret\n")?;
    let _http = start("tinyproxy", &["-d", "-c", &config.display().to_string()])?;
    let _socks = start("microsocks", &["-i", "127.0.0.1", "-p", "1080", "-u", "user", "-P", "secret"])?;

    let mut plugin = Plugin::new(cluster)?;
    let mut kubeconfig: Value = serde_saphyr::from_str(&fs::read_to_string(&plugin.kubeconfig)?)?;
    plugin.kubeconfig = lab.run.directory().join("proxied.kubeconfig");
    for (scheme, port) in [("http", 3128), ("socks5", 1080)] {
        wait_for("the proxy listens", TIMEOUT, || Ok(!lab.lan.text(&format!("ss -Htln sport = :{port}"))?.is_empty()))?;
        for (password, works) in [("s%65cret", true), ("wrong", false)] {
            let url = format!("{scheme}://user:{password}@127.0.0.1:{port}");
            kubeconfig["clusters"][0]["cluster"]["proxy-url"] = json!(url);
            fs::write(&plugin.kubeconfig, kubeconfig.to_string())?;
            let output = plugin.run(&["top", "--interval", "1"])?;
            ensure!(output.status.success() == works, "{url}: {output:?}");
        }
    }
    Ok(())
}
