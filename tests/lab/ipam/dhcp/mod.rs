//! Tests IP allocation from the LAN's DHCP server, with dnsmasq (common on home routers) and Kea.

mod rogue;

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::PermissionsExt,
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Carrier, Cluster},
    kube::{
        Binaries, Kind,
        objects::{self, NAMESPACE},
    },
    lab::{Lab, Namespace, Process, Shape},
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const WITHIN: Duration = Duration::from_secs(40);
const SERVICES: usize = 20;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "dhcp_leases_are_renewed_after_allocator_failover", dnsmasq).limit(180),
        Case::new(Suite::Lab, "dhcp_address_is_kept_until_expiry_when_renewal_fails", kea).limit(240).long(),
        Case::new(Suite::Lab, "dhcp_client_follows_server_changes_like_dhclient", like_dhclient).limit(300).long(),
        Case::new(Suite::Lab, "rogue_dhcp_server_leaves_no_lasting_state", rogue::contained).limit(240).long(),
    ]
}

fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 25, 150, last)
}

/// Creates or replaces the pool, with `dhcp` as its `spec.dhcp`.
fn set_pool(cluster: &Cluster, dhcp: &Value) -> anyhow::Result<()> {
    let spec = json!({"dhcp": dhcp, "cooldownSeconds": 0});
    cluster.api().apply(&json!({"kind": "LoadBalancerIPPool", "metadata": {"name": "home"}, "spec": spec})).map(drop)
}

/// Creates a cluster with one pod and a pool that gets its addresses from DHCP.
fn home(scope: &Scope, nodes: u8) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes, clients: 2 })?;
    cluster.add_pods(&[1])?;
    set_pool(&cluster, &json!({}))?;
    cluster.restart_agents(&[])?;
    Ok(cluster)
}

fn shown(cluster: &Cluster, service: &str) -> anyhow::Result<Option<Ipv4Addr>> {
    match cluster.addresses(service)?[..] {
        [IpAddr::V4(ip)] => Ok(Some(ip)),
        _ => Ok(None),
    }
}

fn dnsmasq(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = home(scope, 3)?;
    let lab = &cluster.lab;
    let leases = lab.run.directory().join("dnsmasq.leases");
    let reserved = "02:aa:bb:cc:dd:07";
    set_pool(&cluster, &json!({"allowedMACs": [reserved]}))?;
    // A host uses the first address of the server's range, and the server does not ping before offering it.
    lab.clients[1].ip(&[format!("addr add {}/32 dev eth0", address(60))])?;
    let mut command = lab.lan.command(Binaries::other("dnsmasq").context("set-up has not fetched dnsmasq")?);
    command.args(["--keep-in-foreground", "--conf-file=/dev/null", "--port=0", "--user=root", "--interface=br0"]);
    command.args(["--bind-interfaces", "--no-ping", "--dhcp-sequential-ip", "--dhcp-authoritative", "--log-dhcp"]);
    command.arg("--log-facility=-").arg(format!("--dhcp-range={},{},120", address(60), address(99)));
    command.arg(format!("--dhcp-host={reserved},{}", address(50)));
    command.arg(format!("--dhcp-leasefile={}", leases.display())).arg("--pid-file=");
    let server = Process::start(lab.run, "dnsmasq", command)?;

    let name = |n: usize| format!("s{n:02}");
    for n in 0..SERVICES {
        let mut service = objects::service(&name(n));
        if n == 7 {
            service["metadata"]["annotations"] = json!({"announcer.dev/dhcp-mac": reserved});
        }
        cluster.api().apply(&service)?;
        cluster.set_pods(&name(n), &[0])?;
    }
    let all = |cluster: &Cluster| -> anyhow::Result<Vec<Ipv4Addr>> {
        (0..SERVICES).filter_map(|n| shown(cluster, &name(n)).transpose()).collect()
    };
    let given = wait_until("all Services have an address", WITHIN, || {
        Ok(Some(all(&cluster)?).filter(|given| given.len() == SERVICES))
    })
    .with_context(|| server.log_end(40))?;
    ensure!(given.iter().collect::<BTreeSet<_>>().len() == SERVICES, "{given:?}");
    ensure!(given[7] == address(50), "the reservation was ignored: {}", given[7]);
    ensure!(!given.contains(&address(60)), "a Service has another host's address");
    given.iter().try_for_each(|ip| cluster.wait_served(*ip))?;
    let known = fs::read_to_string(&leases)?;
    for (n, ip) in given.iter().enumerate() {
        ensure!(
            known.contains(&format!(" {ip} {} ", name(n))),
            "the server does not know {} by name: {known}",
            name(n)
        );
    }

    let allocator = cluster.agents["n1"].json("status")?["allocator"].as_str().context("no allocator")?.to_owned();
    let acknowledged = |log: &str| log.matches("DHCPACK(br0)").count();
    let before = acknowledged(&server.log());
    cluster.power_off(&allocator, Carrier::Lost)?;
    wait_for("the next allocator renews all leases", Duration::from_secs(60), || {
        Ok(acknowledged(&server.log()) >= before + SERVICES)
    })?;
    ensure!(all(&cluster)? == given, "addresses have changed");
    cluster.api().delete(Kind::Service, Some(NAMESPACE), &name(3))?;
    wait_for("the lease ends with its Service", WITHIN, || {
        Ok(!fs::read_to_string(&leases)?.contains(&format!(" {} ", given[3])))
    })
}

/// Starts Kea with this address range, a lease time of 40 s, and no persistent lease database.
fn start_kea(lab: &Lab, first: u8, last: u8) -> anyhow::Result<Process> {
    let directory = lab.run.directory();
    let config = directory.join("kea.json");
    let pool = format!("{} - {}", address(first), address(last));
    let text = json!({"Dhcp4": {
        "interfaces-config": {"interfaces": ["br0"]},
        "lease-database": {"type": "memfile", "persist": false},
        "valid-lifetime": 40,
        "authoritative": true,
        "subnet4": [{"id": 1, "subnet": "10.25.150.0/24", "pools": [{"pool": pool}]}],
        "loggers": [{"name": "kea-dhcp4", "severity": "INFO", "output_options": [{"output": "stdout"}]}],
    }});
    fs::write(&config, text.to_string())?;
    let mut command = lab.lan.command(Binaries::other("kea-dhcp4").context("set-up has not fetched Kea")?);
    command.arg("-c").arg(&config).env("KEA_LOCKFILE_DIR", &directory).env("KEA_PIDFILE_DIR", &directory);
    Process::start(lab.run, "kea", command)
}

fn kea(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = home(scope, 1)?;
    let condition = |reason: &str, text: &str| {
        wait_for(&format!("the Service says: {text}"), Duration::from_secs(60), || {
            let condition = cluster.condition("web")?;
            Ok(condition.is_some_and(|(_, of, message)| of == reason && message.contains(text)))
        })
        .with_context(|| format!("{:?}", cluster.condition("web")))
    };
    cluster.api().apply(&objects::service("web"))?;
    cluster.set_pods("web", &[0])?;
    condition("NoDHCPLease", "no DHCP server")?;
    let server = start_kea(&cluster.lab, 70, 79)?;
    let first = wait_until("the Service has an address", Duration::from_secs(90), || shown(&cluster, "web"))
        .with_context(|| server.log_end(20))?;
    ensure!((70..80).contains(&first.octets()[3]), "{first}");
    cluster.wait_served(first)?;

    drop(server);
    condition("DHCPRenewalFailed", "renewal")?;
    ensure!(shown(&cluster, "web")? == Some(first), "the address was released before its lease expired");
    // Restart the server with a different address range and an empty lease database.
    let server = start_kea(&cluster.lab, 80, 89)?;
    let second = wait_until("the Service has one of the new addresses", Duration::from_secs(90), || {
        Ok(shown(&cluster, "web")?.filter(|ip| *ip != first))
    })
    .with_context(|| server.log_end(20))?;
    ensure!((80..90).contains(&second.octets()[3]), "{second}");
    cluster.wait_served(second)
}

/// A minimal dhclient-script(8). Debian's own would rewrite the host's /etc/resolv.conf.
const DHCLIENT_SCRIPT: &str = r#"#!/bin/sh
case $reason in
    BOUND | RENEW | REBIND | REBOOT) ip -4 addr replace "$new_ip_address/24" dev "$interface" ;;
    PREINIT | EXPIRE) ip -4 addr flush dev "$interface" ;;
esac
"#;

/// Starts ISC dhclient on `machine`, with the host name `laptop`.
fn start_dhclient(lab: &Lab, machine: &Namespace) -> anyhow::Result<Process> {
    let file = |extension: &str| lab.run.directory().join(format!("dhclient.{extension}"));
    fs::write(file("conf"), "send host-name \"laptop\"; initial-interval 1; backoff-cutoff 2;\n")?;
    fs::write(file("leases"), "")?;
    fs::write(file("sh"), DHCLIENT_SCRIPT)?;
    fs::set_permissions(file("sh"), fs::Permissions::from_mode(0o755))?;
    let mut command = machine.command(Binaries::other("dhclient").context("set-up has not fetched dhclient")?);
    command.args(["-d", "--no-pid", "-cf"]).arg(file("conf")).arg("-lf").arg(file("leases"));
    command.arg("-sf").arg(file("sh")).arg("eth0");
    Process::start(lab.run, "dhclient", command)
}

/// Subjects a Service and ISC dhclient 4.4 to the same changes of a dnsmasq server, and expects the same results.
///
/// dnsmasq has its default behaviour: it is not authoritative, and it pings an address before offering it. The leases
/// last an hour, so that no step can pass because one expires.
fn like_dhclient(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = home(scope, 1)?;
    let lab = &cluster.lab;
    let (laptop, leases) = (&lab.clients[1], lab.run.directory().join("dnsmasq.leases"));
    let start = |name: &str, machine: &Namespace, interface: &str, reservations: &[(&str, Ipv4Addr)]| {
        let mut command = machine.command(Binaries::other("dnsmasq").context("set-up has not fetched dnsmasq")?);
        command.args(["--keep-in-foreground", "--conf-file=/dev/null", "--port=0", "--user=root", "--pid-file="]);
        command.args([
            "--bind-interfaces",
            "--log-facility=-",
            "--dhcp-option=option:T1,4",
            "--dhcp-option=option:T2,10",
        ]);
        command.arg(format!("--interface={interface}")).arg(format!("--dhcp-leasefile={}", leases.display()));
        command.arg(format!("--dhcp-range={},{},1h", address(60), address(99)));
        command.args(reservations.iter().map(|(host, ip)| format!("--dhcp-host={host},{ip}")));
        Process::start(lab.run, name, command)
    };
    // Returns the host's address once this server has acknowledged it and the host uses it.
    let leased = |server: &Process, host: &str| {
        wait_until(&format!("{host} uses the address that the server has acknowledged"), WITHIN, || {
            let log = server.log();
            let ack = log.lines().rfind(|line| line.contains("DHCPACK(") && line.ends_with(&format!(" {host}")));
            let Some(ip) = ack.and_then(|line| line.split(' ').find_map(|word| word.parse::<Ipv4Addr>().ok())) else {
                return Ok(None);
            };
            let is_used = match host {
                "laptop" => laptop.text("ip -4 addr show dev eth0")?.contains(&format!(" {ip}/")),
                service => shown(&cluster, service)? == Some(ip),
            };
            Ok(is_used.then_some(ip))
        })
        .with_context(|| server.log_end(40))
    };
    let both = |server: &Process| anyhow::Ok([leased(server, "laptop")?, leased(server, "web")?]);

    let server = start("dnsmasq", &lab.lan, "br0", &[])?;
    let client = start_dhclient(lab, laptop)?;
    leased(&server, "laptop").with_context(|| client.log_end(20))?;
    cluster.api().apply(&objects::service("web"))?;
    cluster.set_pods("web", &[0])?;
    let first = both(&server)?;
    cluster.wait_served(first[1])?;

    drop(server);
    fs::remove_file(&leases)?;
    let server = start("dnsmasq-without-leases", &lab.lan, "br0", &[])?;
    let kept = both(&server)?;
    ensure!(kept == first, "the lost lease file changed {first:?} to {kept:?}: {}", server.log_end(40));

    drop(server);
    let reservations = [("laptop", address(50)), ("web", address(51))];
    let reserved = reservations.map(|(_, ip)| ip);
    let server = start("dnsmasq-with-reservations", &lab.lan, "br0", &reservations)?;
    // The Service's first request may name the server, and dnsmasq then extends the old lease once more.
    wait_for("both clients follow their reservations", WITHIN, || Ok(both(&server)? == reserved))
        .with_context(|| server.log_end(40))?;
    cluster.wait_served(reserved[1])?;

    // The only node is the allocator.
    drop(server);
    let server = start("dnsmasq-on-node", &lab.node(1).namespace, "eth0", &reservations)?;
    let renewed = both(&server)?;
    ensure!(renewed == reserved, "the server on the node changed {reserved:?} to {renewed:?}");
    cluster.api().apply(&objects::service("new"))?;
    leased(&server, "new").map(drop)
}
