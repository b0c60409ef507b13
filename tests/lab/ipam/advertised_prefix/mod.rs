//! Tests a pool whose IPs are derived from the IPv6 prefix in router advertisements, while that prefix changes.

mod rogue;

use std::{
    fs,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use announcer_core::{names, state::Family};
use anyhow::{Context, ensure};
use serde_json::json;

use crate::support::{
    cluster::{Cluster, pool_address},
    kube::{
        Binaries,
        objects::{self, State},
    },
    lab::{
        Lab, Process, Shape,
        traffic::{Held, fetch},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::FETCH_TIMEOUT,
    wait::{wait_for, wait_until},
};

const WITHIN: Duration = Duration::from_secs(45);
/// Valid lifetime of an advertised IPv6 prefix, in seconds.
const VALID: u32 = 30;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "service_ips_are_renumbered_when_advertised_ipv6_prefix_changes", followed)
            .long()
            .limit(300),
        Case::new(Suite::Lab, "deprecated_ip_is_released_if_service_would_exceed_limit", without_room)
            .long()
            .limit(180),
        Case::new(Suite::Lab, "rogue_router_advertisements_leave_no_lasting_state", rogue::contained).long().limit(240),
    ]
}

/// The LAN's router, implemented with radvd.
struct Router {
    config: PathBuf,
    daemon: Process,
}

impl Router {
    fn start(lab: &Lab, prefix: u16) -> anyhow::Result<Self> {
        lab.lan.sysctl("ipv6/conf/all/forwarding", "1")?;
        let config = lab.run.directory().join("radvd.conf");
        Self::write(lab, &config, &[(prefix, VALID)])?;
        let mut command = lab.lan.command(Binaries::other("radvd").context("set-up has not fetched radvd")?);
        let pid = lab.run.directory().join("radvd.pid");
        command.args(["--nodaemon", "--logmethod", "stderr", "--config"]).arg(&config).arg("--pidfile").arg(pid);
        Ok(Self { config, daemon: Process::start(lab.run, "radvd", command)? })
    }

    /// Advertises the IPv6 prefix `new` and deprecates the prefix `old`.
    fn renumber(&self, lab: &Lab, old: u16, new: u16) -> anyhow::Result<()> {
        Self::write(lab, &self.config, &[(old, 0), (new, VALID)])?;
        self.daemon.signal(nix::sys::signal::Signal::SIGHUP)
    }

    /// Writes the radvd configuration for these prefixes, each with its preferred lifetime in seconds.
    fn write(lab: &Lab, config: &PathBuf, prefixes: &[(u16, u32)]) -> anyhow::Result<()> {
        let mut text = "interface br0 { AdvSendAdvert on; MinRtrAdvInterval 3; MaxRtrAdvInterval 4;\n".to_owned();
        for (prefix, preferred) in prefixes {
            lab.lan.ip(&[format!("addr replace {}/64 dev br0 nodad", address(*prefix, 1))])?;
            text += &format!(
                "prefix {}/64 {{ AdvValidLifetime {VALID}; AdvPreferredLifetime {preferred}; }};\n",
                address(*prefix, 0)
            );
        }
        fs::write(config, text + "};\n").context("writing radvd's configuration")
    }
}

fn address(prefix: u16, suffix: u128) -> Ipv6Addr {
    Ipv6Addr::from_bits(Ipv6Addr::new(0x2001, 0xdb8, 0, prefix, 0, 0, 0, 0).to_bits() | suffix)
}

fn shows(cluster: &Cluster, service: &str, wanted: &[IpAddr]) -> anyhow::Result<()> {
    wait_for(&format!("{service} shows {wanted:?}"), WITHIN, || Ok(cluster.addresses(service)? == wanted))
        .with_context(|| format!("it shows {:?}: {:?}", cluster.addresses(service), cluster.condition(service)))
}

fn answers(cluster: &Cluster, ip: Ipv6Addr) -> anyhow::Result<()> {
    let client = cluster.lab.client();
    wait_for(&format!("{ip} answers"), WITHIN, || {
        fetch(client, SocketAddr::new(ip.into(), 80), FETCH_TIMEOUT).map(|_| true)
    })
}

fn followed(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    cluster.add_pods(&[1, 2])?;
    cluster.api().apply(&objects::pool("provider", json!([{"start": "::1:10", "stop": "::1:1f"}])))?;
    let serve = |name: &str, ips: Option<&str>| {
        let mut service = objects::dual_stack_service(name, Family::V4);
        if let Some(ips) = ips {
            service["metadata"]["annotations"] = json!({names::IPS_ANNOTATION: ips});
        }
        cluster.api().apply(&service)?;
        let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
        for family in [Family::V4, Family::V6] {
            cluster.api().apply(&objects::slice_of(name, &pods, family))?;
        }
        anyhow::Ok(())
    };
    serve("web", None)?;
    wait_for("the Service reports NoRouterPrefix", WITHIN, || {
        Ok(cluster.condition("web")?.is_some_and(|(_, reason, _)| reason == "NoRouterPrefix"))
    })?;

    let router = Router::start(&cluster.lab, 1)?;
    serve("chosen", Some(&format!("{},::1:1a", pool_address(9))))?;
    let v4 = wait_until("web has an IPv4 address", WITHIN, || Ok(cluster.addresses("web")?.first().copied()))?;
    let [first, second] = [1, 2].map(|prefix| address(prefix, 0x1_0010));
    let [first_chosen, second_chosen] = [1, 2].map(|prefix| address(prefix, 0x1_001a));
    shows(&cluster, "web", &[v4, first.into()])?;
    shows(&cluster, "chosen", &[pool_address(9).into(), first_chosen.into()])?;
    answers(&cluster, first)?;
    answers(&cluster, first_chosen)?;

    let held = Held::open(cluster.lab.client(), (first, 80).into(), 50, Duration::from_millis(100))?;
    router.renumber(&cluster.lab, 1, 2)?;
    shows(&cluster, "web", &[v4, second.into(), first.into()])?;
    shows(&cluster, "chosen", &[pool_address(9).into(), second_chosen.into(), first_chosen.into()])?;
    for ip in [first, second, first_chosen, second_chosen] {
        answers(&cluster, ip)?;
    }
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{} of 50 connections to the old address broke", report.broken.len());

    // A restarted agent sends a router solicitation.
    cluster.restart_agents(&[])?;
    shows(&cluster, "web", &[v4, second.into(), first.into()])?;
    Router::write(&cluster.lab, &router.config, &[(2, VALID)])?;
    router.daemon.signal(nix::sys::signal::Signal::SIGHUP)?;
    shows(&cluster, "web", &[v4, second.into()])?;
    shows(&cluster, "chosen", &[pool_address(9).into(), second_chosen.into()])?;
    answers(&cluster, second)?;

    // After a power cut, a home router has yet another prefix and cannot withdraw the old one.
    let third = address(3, 0x1_0010);
    Router::write(&cluster.lab, &router.config, &[(3, VALID)])?;
    router.daemon.signal(nix::sys::signal::Signal::SIGHUP)?;
    shows(&cluster, "web", &[v4, third.into(), second.into()])?;
    shows(&cluster, "web", &[v4, third.into()])?;
    answers(&cluster, third)?;

    // The router keeps advertising the deprecated prefixes, until there are more than a node records.
    for newest in 4..=7 {
        let prefixes: Vec<_> = (3..=newest).map(|prefix| (prefix, if prefix == newest { VALID } else { 0 })).collect();
        Router::write(&cluster.lab, &router.config, &prefixes)?;
        router.daemon.signal(nix::sys::signal::Signal::SIGHUP)?;
        let ip = address(newest, 0x1_0010);
        wait_for(
            &format!("web shows {ip} first"),
            WITHIN,
            || Ok(cluster.addresses("web")?.get(1) == Some(&ip.into())),
        )?;
        answers(&cluster, ip)?;
    }
    Ok(())
}

/// 700 ports fit on two IPs, but not on three. No service proxy runs, so a Service that is not admitted is closed.
fn without_room(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    cluster.add_pods(&[1])?;
    cluster.api().apply(&objects::pool("provider", json!([{"start": "::1:10", "stop": "::1:1f"}])))?;
    let router = Router::start(&cluster.lab, 1)?;
    let mut service = objects::dual_stack_service("web", Family::V4);
    objects::add_ports(&mut service, 698);
    service["spec"]["loadBalancerSourceRanges"] = json!(["10.0.0.0/8", "2001:db8::/32"]);
    cluster.api().apply(&service)?;
    for family in [Family::V4, Family::V6] {
        cluster.api().apply(&objects::slice_of("web", &[(&cluster.pods[0], State::Ready)], family))?;
    }
    let [first, second] = [1, 2].map(|prefix| address(prefix, 0x1_0010));
    answers(&cluster, first)?;
    let v4 = cluster.address("web", WITHIN)?;
    cluster.wait_served(v4)?;

    let held = Held::open(cluster.lab.client(), (v4, 80).into(), 10, Duration::from_millis(20))?;
    router.renumber(&cluster.lab, 1, 2)?;
    shows(&cluster, "web", &[v4.into(), second.into()])?;
    answers(&cluster, second)?;
    let broken = held.finish()?.broken.len();
    ensure!(broken == 0, "{broken} of 10 IPv4 connections broke");
    Ok(())
}
