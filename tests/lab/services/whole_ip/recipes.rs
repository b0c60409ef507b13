//! Applies the manifests of `docs/guides/whole-ip.md`, and runs the real servers in their pods.

use std::{fs, net::Ipv4Addr, path::PathBuf};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{Masqueraded, WAIT_TIMEOUT, wait_ignored};
use crate::support::{
    cluster::Cluster,
    kube::{
        Binaries,
        objects::{self, NAMESPACE, State},
    },
    lab::{POD_PORT, Pod, Process, client_address, traffic::fetch},
    pages::{
        Place,
        blocks::{FTP_SERVICE, TFTP_SERVICE, TURN_SERVICE},
    },
    shared_cluster::FETCH_TIMEOUT,
    wait::wait_for,
};

/// Creates a recipe's Service with `pods` as its endpoints, and returns its IP.
fn apply(cluster: &Cluster, recipe: Place, pods: &[Pod]) -> anyhow::Result<Ipv4Addr> {
    let mut service: Value = serde_saphyr::from_str(&recipe.text()?.replace("10.0.10.", "10.25.150."))?;
    service["metadata"]["namespace"] = NAMESPACE.into();
    let service = cluster.api().apply(&service)?;
    let name = service["metadata"]["name"].as_str().context("the Service has no name")?;
    let mut slice = objects::slice(name, &pods.iter().map(|pod| (pod, State::Ready)).collect::<Vec<_>>());
    let ports = service["spec"]["ports"].as_array().into_iter().flatten();
    slice["ports"] =
        ports.map(|port| json!({"name": port["name"], "protocol": port["protocol"], "port": port["port"]})).collect();
    cluster.api().apply(&slice)?;
    let vip = cluster.address(name, WAIT_TIMEOUT)?;
    wait_ignored(cluster, name, None)?;
    Ok(vip)
}

/// Starts a server in a pod, and waits until it listens on `port`.
fn start(cluster: &Cluster, pod: &Pod, program: &str, arguments: &str, port: u16) -> anyhow::Result<Process> {
    let mut command = pod.namespace.command(Binaries::program(program)?);
    command.args(arguments.split_whitespace());
    let server = Process::start(cluster.lab.run, &format!("{program}-{}", pod.name), command)?;
    wait_for(&format!("{program} listens"), WAIT_TIMEOUT, || {
        Ok(!pod.namespace.text(&format!("ss -Hltun sport {port}"))?.is_empty())
    })
    .with_context(|| server.log_end(10))?;
    Ok(server)
}

/// Creates a directory with a file of about 600 kB, and returns the directory and the file's content.
fn files(cluster: &Cluster) -> anyhow::Result<(PathBuf, String)> {
    let (directory, content) =
        (cluster.lab.run.directory().join("files"), (0..100_000).map(|n| format!("{n}\n")).collect());
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("boot.img"), &content)?;
    Ok((directory, content))
}

pub(super) fn tftp(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    let (directory, content) = files(cluster)?;
    let arguments = format!("-d -C /dev/null --port=0 --enable-tftp --tftp-root={}", directory.display());
    let _servers =
        cluster.pods.iter().map(|pod| start(cluster, pod, "dnsmasq", &arguments, 69)).collect::<Result<Vec<_>, _>>()?;
    let vip = apply(cluster, TFTP_SERVICE, &cluster.pods)?;
    let client = cluster.lab.client();
    // curl would accept the file from any IP. A network boot ROM does not.
    client.text(&format!(
        "nft table ip rom {{ chain input {{ type filter hook input priority 0 ; ip protocol udp ip saddr != {vip} drop ; }} ; }}"
    ))?;
    let download = || Ok(client.text(&format!("curl -sS --max-time 10 tftp://{vip}/boot.img"))? == content);
    wait_for("a download succeeds", WAIT_TIMEOUT, download)?;
    for _ in 0..10 {
        ensure!(download()?, "the file is corrupt");
    }
    client.text("nft delete table ip rom")?;
    outside.ensure_no_pod_ip_leaked()?;
    cluster.remove("tftp")
}

pub(super) fn ftp(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    let (directory, content) = files(cluster)?;
    let vip = apply(cluster, FTP_SERVICE, &cluster.pods)?;
    let settings = format!(
        "listen=YES anonymous_enable=YES run_as_launching_user=YES ftp_username=daemon anon_root={} \
         pasv_address={vip} pasv_min_port=30000 pasv_max_port=30999",
        directory.display()
    );
    let file = directory.with_file_name("vsftpd.conf");
    fs::write(&file, settings.replace(' ', "\n"))?;
    let start = |pod| start(cluster, pod, "vsftpd", &file.display().to_string(), 21);
    let _servers = cluster.pods.iter().map(start).collect::<Result<Vec<_>, _>>()?;
    cluster.leader(vip)?;
    // Affinity sends each of these clients to one of the pods. A data connection to another pod would be refused.
    let client = cluster.lab.client();
    for (index, source) in (10..22).map(client_address).enumerate() {
        client.text(&format!("ip addr add {source}/32 dev eth0"))?;
        let mode = if index % 2 == 0 { "--epsv" } else { "--disable-epsv --no-ftp-skip-pasv-ip" };
        let download = || {
            Ok(client.text(&format!("curl -sS --max-time 10 --interface {source} {mode} ftp://{vip}/boot.img"))?
                == content)
        };
        if index == 0 {
            wait_for("a download succeeds", WAIT_TIMEOUT, download)?;
        }
        ensure!(download()? && download()?, "the file is corrupt");
        client.text(&format!("ip addr del {source}/32 dev eth0"))?;
    }
    outside.ensure_no_pod_ip_leaked()?;
    cluster.remove("ftp")
}

pub(super) fn turn(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    let (pod, directory) = (&cluster.pods[0], cluster.lab.run.directory());
    let vip = apply(cluster, TURN_SERVICE, &cluster.pods[..1])?;
    let arguments = format!(
        "-n --no-cli --no-tls --no-dtls --log-file=stdout --pidfile={0}/turn.pid --db={0}/turn.db --no-auth \
         --listening-ip={1} --external-ip={vip} --min-port=50000 --max-port=59999",
        directory.display(),
        pod.address
    );
    let _server = start(cluster, pod, "turnserver", &arguments, 3_478)?;
    wait_for("the pod has egress", WAIT_TIMEOUT, || {
        Ok(fetch(&pod.namespace, (client_address(1), POD_PORT).into(), FETCH_TIMEOUT)?.client.ip() == vip)
    })?;
    let client = cluster.lab.client();
    let _peer = {
        let mut command = client.command(Binaries::program("turnutils_peer")?);
        command.args(["-L", &client_address(1).to_string(), "-p", "3480"]);
        Process::start(cluster.lab.run, "turn-peer", command)?
    };
    wait_for("the peer listens", WAIT_TIMEOUT, || Ok(!client.text("ss -Hlun sport 3480")?.is_empty()))?;
    // The peer sees only relayed datagrams. It echoes those that come from the range, and no others.
    client.text(&format!(
        "nft table ip peer {{ chain input {{ type filter hook input priority 0 ; \
         ip saddr {vip} udp sport 50000-59999 accept ; udp dport 3480 drop ; }} ; }}"
    ))?;
    let program = Binaries::program("turnutils_uclient")?;
    // With `-s`, the client uses Send indications instead of channels. With channels, the client picks their numbers at
    // random, and exits when two of them collide.
    let relay = || {
        let report =
            client.text(&format!("{} -c -s -m 20 -n 20 -e {} -r 3480 {vip}", program.display(), client_address(1)))?;
        ensure!(report.contains("tot_send_msgs=400, tot_recv_msgs=400"), "{report}");
        Ok(())
    };
    relay()?;
    // Egress alone admits those echoes. From a port to which the relay has never sent, only the range does.
    client.text(
        "nft table ip peer { chain output { type filter hook output priority raw ; \
         udp sport 3480 udp sport set 3490 ; } ; }",
    )?;
    relay()?;
    client.text("nft delete table ip peer")?;
    outside.ensure_no_pod_ip_leaked()?;
    cluster.remove("turn")
}
