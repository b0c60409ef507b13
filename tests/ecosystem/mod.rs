//! The whole way that a homelab's users go, with other people's software on it: a Gateway's Service gets addresses,
//! external-dns publishes them, a DNS server tells them, a client on the LAN asks and fetches.

mod capture;
mod chart;
mod external_dns;
mod gateway;
mod home;
mod metallb;
mod name_server;
mod page;
mod pages;
mod prometheus;
mod visitor;

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use anyhow::{Context, ensure};

use crate::{
    cluster::pool_address,
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};
use home::Home;

/// The zone of names in a home (RFC 8375).
const ZONE: &str = "home.arpa";
/// How long the LAN may take to learn of a change, by way of the API server, external-dns and the DNS server.
const LEARNT: Duration = Duration::from_secs(30);

/// The cases of suite `ecosystem`.
#[must_use]
pub fn all() -> Vec<Case> {
    let case = |name: &str, show: fn(&mut Home) -> anyhow::Result<()>| {
        Case::new(Suite::Ecosystem, name, move |scope: &mut Scope| show(Home::of(scope)?)).group("home").limit(180)
    };
    let mut cases = vec![
        case("a_gateways_service_keeps_its_addresses_whatever_becomes_of_endpoints_listeners_and_agents", keeps),
        case("a_client_finds_every_listener_of_a_gateway_by_its_name", found_by_name),
        case("dns_follows_a_service_to_other_addresses", followed),
        case("the_name_of_a_deleted_service_goes_and_others_stay", forgotten),
        Case::new(
            Suite::Ecosystem,
            "once_the_hold_time_has_passed_metallb_serves_the_vip_from_the_same_node",
            metallb::takes_over,
        )
        .limit(180),
    ];
    cases.extend(capture::cases());
    cases.extend(chart::cases());
    cases.extend(page::cases());
    cases.extend(pages::cases());
    cases.extend(prometheus::cases());
    cases
}

fn keeps(home: &mut Home) -> anyhow::Result<()> {
    let given: BTreeSet<IpAddr> = home.cluster.addresses(gateway::NAME)?.into_iter().collect();
    ensure!(given.len() == 2, "the Gateway's Service has {given:?}");
    ensure!(home.resolved(gateway::NAME, &given)?, "its name is not published: {given:?}");
    let kept = |home: &Home, after: &str| {
        // What is new is served: so the allocator has seen what came before.
        home.cluster.api().apply(&objects::service("later"))?;
        let later = home.cluster.address("later", LEARNT)?;
        ensure!(!given.contains(&later.into()), "after {after}, {later} was given twice");
        home.cluster.api().delete(Kind::Service, Some(NAMESPACE), "later")?;
        let now: BTreeSet<IpAddr> = home.cluster.addresses(gateway::NAME)?.into_iter().collect();
        ensure!(now == given, "after {after} the Gateway's Service has {now:?}, not {given:?}");
        Ok(())
    };

    for slice in gateway::slices(&home.cluster.pods[0]) {
        let name = slice["metadata"]["name"].as_str().context("a slice without a name")?;
        home.cluster.api().delete(Kind::EndpointSlice, Some(NAMESPACE), name)?;
    }
    kept(home, "its endpoints went")?;
    home.cluster.api().apply(&gateway::service(&gateway::LISTENERS[..1]))?;
    kept(home, "all listeners but one went")?;
    home.serve_gateway()?;
    kept(home, "listeners and endpoints came back")?;
    home.cluster.restart_agents(&[])?;
    kept(home, "all agents were started again")
}

fn found_by_name(home: &mut Home) -> anyhow::Result<()> {
    let name = home::host(gateway::NAME);
    for agent in home.cluster.agents.values() {
        wait_for("endpoints without a node are left to kube-proxy", LEARNT, || {
            let services = agent.json("services")?;
            let shown = services.as_array().into_iter().flatten().find(|service| service["name"] == gateway::NAME);
            Ok(shown.context("the Gateway's Service is not shown")?["path"]["kind"] == "kernel")
        })?;
    }
    for (listener, port) in gateway::LISTENERS {
        if listener == gateway::TLS {
            continue;
        }
        for family in ["--ipv4", "--ipv6"] {
            let url = format!("http://{name}:{port}/");
            let answer = wait_until(&format!("{url} answers by {family}"), LEARNT, || {
                home.visitor().fetch(&[family, &url]).map(Some)
            })?;
            ensure!(answer.starts_with("pod="), "{url} gave {answer:?}");
        }
    }
    // The listener passes TLS on as it is: the client sees the certificate of the server behind it.
    let authority = home.cluster.control.authority().display().to_string();
    let (by, url) = (format!("{}:443:{name}:443", gateway::TLS_HOST), format!("https://{}/version", gateway::TLS_HOST));
    let answer = wait_until(&format!("{url} answers by way of {name}"), LEARNT, || {
        home.visitor().fetch(&["--ipv4", "--cacert", &authority, "--connect-to", &by, &url]).map(Some)
    })?;
    ensure!(answer.contains("gitVersion"), "{url} gave {answer:?}");
    Ok(())
}

fn followed(home: &mut Home) -> anyhow::Result<()> {
    let before: BTreeSet<IpAddr> = home.cluster.addresses(home::WEB)?.into_iter().collect();
    let wanted: BTreeSet<IpAddr> = [pool_address(27).into(), "fd00:25:150::2aa".parse()?].into();
    ensure!(before.is_disjoint(&wanted), "the Service has the other addresses already: {before:?}");
    home.serve_web(&wanted)?;
    home.wait_resolved(home::WEB, &wanted)?;
    for family in ["--ipv4", "--ipv6"] {
        let url = format!("http://{}/", home::host(home::WEB));
        wait_until(&format!("{url} answers at its new address"), LEARNT, || {
            home.visitor().fetch(&[family, &url]).map(Some)
        })?;
    }
    Ok(())
}

fn forgotten(home: &mut Home) -> anyhow::Result<()> {
    home.cluster.api().delete(Kind::Service, Some(NAMESPACE), home::WEB)?;
    home.wait_resolved(home::WEB, &BTreeSet::new())?;
    // The DNS server still knows what is there.
    let others = home.cluster.addresses(gateway::NAME)?.into_iter().collect();
    ensure!(home.resolved(gateway::NAME, &others)?, "the Gateway's name went as well");
    Ok(())
}
