//! End-to-end tests with third-party software. For example, a Gateway's Service is allocated IPs, external-dns
//! publishes them, and a LAN client resolves the name and connects.

mod browser;
mod capture;
mod chart;
mod dashboard;
mod external_dns;
mod firewalld;
mod gateway;
mod home;
mod metallb;
mod name_server;
mod pages;
mod prometheus;
mod recipes;
mod visitor;

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use announcer_core::state::Passthrough;
use anyhow::{Context, ensure};

use crate::support::{
    cluster::pool_address,
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};
use home::Home;

/// The DNS zone for home networks (RFC 8375).
const ZONE: &str = "home.arpa";
/// Timeout for a change to propagate through the API server, external-dns and the DNS server.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the test cases of the `ecosystem` suite.
#[must_use]
pub fn all() -> Vec<Case> {
    let case = |name: &str, show: fn(&mut Home) -> anyhow::Result<()>| {
        Case::new(Suite::Ecosystem, name, move |scope: &mut Scope| show(Home::of(scope)?)).group("home").limit(180)
    };
    let mut cases = vec![
        case("gateway_keeps_ips_across_endpoint_listener_and_agent_changes", keeps),
        case("every_gateway_listener_is_reachable_by_hostname", found_by_name),
        case("dns_records_follow_service_ip_change", followed),
        case("deleting_service_removes_only_its_dns_records", forgotten),
        Case::new(Suite::Ecosystem, "metallb_takes_over_vip_after_datapath_timeout_expires", metallb::takes_over)
            .limit(180),
        Case::new(Suite::Ecosystem, "firewalld_needs_passthrough_mode_and_explain_reports_it", firewalld::both_modes)
            .limit(300),
    ];
    cases.extend(capture::cases());
    cases.extend(chart::cases());
    cases.extend(dashboard::cases());
    cases.extend(pages::cases());
    cases.extend(prometheus::cases());
    cases.extend(recipes::cases());
    cases
}

fn keeps(home: &mut Home) -> anyhow::Result<()> {
    let given: BTreeSet<IpAddr> = home.cluster.addresses(gateway::NAME)?.into_iter().collect();
    ensure!(given.len() == 2, "the Gateway's Service has {given:?}");
    ensure!(home.resolved(gateway::NAME, &given)?, "the Gateway's hostname does not resolve to {given:?}");
    let kept = |home: &Home, after: &str| {
        // Once a new Service has an IP, the allocator has processed all earlier changes.
        home.cluster.api().apply(&objects::service("later"))?;
        let later = home.cluster.address("later", PROPAGATION_TIMEOUT)?;
        ensure!(!given.contains(&later.into()), "after {after}, {later} was allocated twice");
        home.cluster.api().delete(Kind::Service, Some(NAMESPACE), "later")?;
        let now: BTreeSet<IpAddr> = home.cluster.addresses(gateway::NAME)?.into_iter().collect();
        ensure!(now == given, "after {after} the Gateway's Service has {now:?}, not {given:?}");
        Ok(())
    };

    for slice in gateway::slices(&home.cluster.pods[0]) {
        let name = slice["metadata"]["name"].as_str().context("a slice without a name")?;
        home.cluster.api().delete(Kind::EndpointSlice, Some(NAMESPACE), name)?;
    }
    kept(home, "deleting its endpoints")?;
    home.cluster.api().apply(&gateway::service(&gateway::LISTENERS[..1]))?;
    kept(home, "removing all but one listener")?;
    home.serve_gateway()?;
    kept(home, "restoring listeners and endpoints")?;
    home.cluster.restart_agents(&[])?;
    kept(home, "restarting all agents")
}

fn found_by_name(home: &mut Home) -> anyhow::Result<()> {
    let name = home::host(gateway::NAME);
    for agent in home.cluster.agents.values() {
        wait_for("endpoints without a node use passthrough mode", PROPAGATION_TIMEOUT, || {
            let services = agent.items("services")?;
            let shown = services.as_array().into_iter().flatten().find(|service| service["name"] == gateway::NAME);
            // The TLS listener has no IPv6 endpoint, so the datapath keeps that one port.
            let forwarding = &shown.context("the Gateway's Service is not shown")?["forwarding"];
            Ok(forwarding["reason"].as_str().is_some_and(|why| why.contains(&Passthrough::NoNode.to_string())))
        })?;
    }
    for (listener, port) in gateway::LISTENERS {
        if listener == gateway::TLS {
            continue;
        }
        for family in ["--ipv4", "--ipv6"] {
            let url = format!("http://{name}:{port}/");
            let answer = wait_until(&format!("{url} responds with {family}"), PROPAGATION_TIMEOUT, || {
                home.visitor().fetch(&[family, &url]).map(Some)
            })?;
            ensure!(answer.starts_with("pod="), "{url} returned {answer:?}");
        }
    }
    // With TLS passthrough, the client sees the backend's certificate.
    let authority = home.cluster.control.authority().display().to_string();
    let (by, url) = (format!("{}:443:{name}:443", gateway::TLS_HOST), format!("https://{}/version", gateway::TLS_HOST));
    let answer = wait_until(&format!("{url} responds through {name}"), PROPAGATION_TIMEOUT, || {
        home.visitor().fetch(&["--ipv4", "--cacert", &authority, "--connect-to", &by, &url]).map(Some)
    })?;
    ensure!(answer.contains("gitVersion"), "{url} returned {answer:?}");
    Ok(())
}

fn followed(home: &mut Home) -> anyhow::Result<()> {
    let before: BTreeSet<IpAddr> = home.cluster.addresses(home::WEB)?.into_iter().collect();
    let wanted: BTreeSet<IpAddr> = [pool_address(27).into(), "fd00:25:150::2aa".parse()?].into();
    ensure!(before.is_disjoint(&wanted), "the Service already has the requested IPs: {before:?}");
    home.serve_web(&wanted)?;
    home.wait_resolved(home::WEB, &wanted)?;
    for family in ["--ipv4", "--ipv6"] {
        let url = format!("http://{}/", home::host(home::WEB));
        wait_until(&format!("{url} answers at its new address"), PROPAGATION_TIMEOUT, || {
            home.visitor().fetch(&[family, &url]).map(Some)
        })?;
    }
    Ok(())
}

fn forgotten(home: &mut Home) -> anyhow::Result<()> {
    home.cluster.api().delete(Kind::Service, Some(NAMESPACE), home::WEB)?;
    home.wait_resolved(home::WEB, &BTreeSet::new())?;
    // The other records must remain.
    let others = home.cluster.addresses(gateway::NAME)?.into_iter().collect();
    ensure!(home.resolved(gateway::NAME, &others)?, "the Gateway's DNS records were removed too");
    Ok(())
}
