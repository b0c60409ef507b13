//! A cluster behind a BGP router, which runs the configurations from the BGP guides.

pub(crate) mod router;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use announcer_core::state::Family;
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use self::router::Router;
use crate::support::{
    cluster::Cluster,
    kube::{Api, objects},
    lab::{Far, ROUTER, RunId, Shape, lan_v6, traffic::fetch},
    pages::{
        Place,
        blocks::{ROUTER_BIRD, ROUTER_FRR},
    },
    shared_cluster::FETCH_TIMEOUT,
    wait::{wait_for, wait_until},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const NODES_AS: u32 = 4_200_000_513;
pub(crate) const ROUTER_AS: u32 = 64_512;
/// The prefixes from which VIPs are allocated.
pub(crate) const SERVICES: [&str; 2] = ["10.77.0.0/24", "fd00:77::/112"];

/// Returns a configuration from the BGP guides, adapted to the lab's addresses and AS numbers.
pub(crate) fn from_page(place: Place) -> anyhow::Result<String> {
    let text = place.text()?.replace("192.168.1.0/24", "10.25.150.0/24").replace("192.168.1.1", &ROUTER.to_string());
    // The guides' nodes are 192.168.1.21 and up.
    let text = text.replace("192.168.1.2", "10.25.150.1");
    Ok(text.replace("64512", &ROUTER_AS.to_string()).replace("64513", &NODES_AS.to_string()))
}

/// Returns the documented FRR configuration, with the lines `more` added to the nodes' peer group.
pub(crate) fn frr(more: &str) -> anyhow::Result<String> {
    let line = format!("remote-as {NODES_AS}\n");
    Ok(from_page(ROUTER_FRR)?.replace(&line, &format!("{line} {more}\n")))
}

/// A routing daemon that can run a configuration from the BGP guide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Daemon {
    Frr,
    Bird,
}

impl Daemon {
    /// Starts the daemon on the router next to the nodes, with the guide's BFD settings if `has_bfd`.
    pub(crate) fn start(self, cluster: &Cluster, far: &Far, has_bfd: bool) -> anyhow::Result<Router> {
        let (lab, inside) = (&cluster.lab, &far.router);
        // The guide lists three nodes.
        let neighbors = lab.nodes.iter().skip(3).map(|node| format!("neighbor {} peer-group k8s\n ", node.address));
        let more: String = neighbors.collect();
        match (self, has_bfd) {
            (Self::Frr, false) => Router::frr(lab, inside, &frr(&more)?),
            (Self::Frr, true) => {
                Router::frr(lab, inside, &frr(&format!("{more}neighbor k8s bfd 3 100 100"))?)?.undisturbed()
            }
            (Self::Bird, false) => Router::bird(lab, inside, &from_page(ROUTER_BIRD)?),
            (Self::Bird, true) => {
                let page = from_page(ROUTER_BIRD)?.replace("error wait time", "bfd on; error wait time");
                let bfd = r#"protocol bfd { interface "*" { interval 100 ms; multiplier 3; }; }"#;
                Router::bird(lab, inside, &format!("{page} {bfd}"))?.undisturbed()
            }
        }
    }
}

/// Creates BGP objects that advertise all VIPs to one peer. `address` holds the peer's address fields, and `peer` is
/// the BGPPeerConfig spec.
pub(crate) fn advertise(api: &Api, address: Value, peer: Value) -> anyhow::Result<()> {
    let mut entry = json!({"name": "router", "peerASN": ROUTER_AS, "peerConfigRef": {"name": "router"}});
    let (Some(entry_fields), Value::Object(address)) = (entry.as_object_mut(), address) else {
        anyhow::bail!("`address` is not a JSON object")
    };
    entry_fields.extend(address);
    let instance = json!({"name": "main", "localASN": NODES_AS, "peers": [entry]});
    let advertisements = json!([{"advertisementType": "Service"}]);
    for (kind, name, spec) in [
        ("BGPPeerConfig", "router", peer),
        ("BGPClusterConfig", "lab", json!({"bgpInstances": [instance]})),
        ("BGPRouteAdvertisement", "all", json!({"advertisements": advertisements})),
    ] {
        api.apply(&json!({"kind": kind, "metadata": {"name": name}, "spec": spec}))?;
    }
    Ok(())
}

/// A test topology with three nodes, a BGP router, and a client behind the router. The path to the client has a smaller
/// MTU than the LAN.
pub(crate) struct Routed {
    pub(crate) router: Router,
    pub(crate) far: Far,
    pub(crate) cluster: Cluster,
}

impl Routed {
    /// Creates the topology without agents or BGP objects. `start` starts the routing daemons.
    pub(crate) fn without_agents(
        run: RunId,
        start: impl FnOnce(&Cluster, &Far) -> anyhow::Result<Router>,
    ) -> anyhow::Result<Self> {
        Self::around(Cluster::without_agents(run, Shape::default())?, start)
    }

    /// Adds the routers, their client and the IP pool to a cluster.
    pub(crate) fn around(
        cluster: Cluster,
        start: impl FnOnce(&Cluster, &Far) -> anyhow::Result<Router>,
    ) -> anyhow::Result<Self> {
        let far = Far::new(&cluster.lab, 1_400)?;
        Self::between(cluster, far, start)
    }

    pub(crate) fn between(
        cluster: Cluster,
        far: Far,
        start: impl FnOnce(&Cluster, &Far) -> anyhow::Result<Router>,
    ) -> anyhow::Result<Self> {
        far.router.sysctl("ipv4/fib_multipath_hash_policy", "1")?;
        far.router.sysctl("ipv6/fib_multipath_hash_policy", "1")?;
        let router = start(&cluster, &far)?;
        let blocks = json!(SERVICES.map(|network| json!({"cidr": network})));
        cluster.api().apply(&objects::pool("routed", blocks))?;
        Ok(Self { router, far, cluster })
    }

    /// Creates the topology with BGP objects and agents. `peer` is the BGPPeerConfig spec, and `flags` are agent flags.
    pub(crate) fn new(
        run: RunId,
        start: impl FnOnce(&Cluster, &Far) -> anyhow::Result<Router>,
        peer: Value,
        flags: &[&str],
    ) -> anyhow::Result<Self> {
        let mut routed = Self::without_agents(run, start)?;
        advertise(routed.cluster.api(), json!({"peerAddress": ROUTER.to_string()}), peer)?;
        routed.cluster.restart_agents(flags)?;
        Ok(routed)
    }

    /// Creates a dual-stack Service with a pod on each node, and returns its VIPs.
    pub(crate) fn serve_both(&mut self) -> anyhow::Result<Vec<IpAddr>> {
        if self.cluster.pods.is_empty() {
            self.cluster.add_pods(&[1, 2, 3])?;
        }
        let api = self.cluster.api();
        api.apply(&objects::dual_stack_service("both", Family::V6))?;
        let pods: Vec<_> = self.cluster.pods.iter().map(|pod| (pod, objects::State::Ready)).collect();
        for family in [Family::V4, Family::V6] {
            api.apply(&objects::slice_of("both", &pods, family))?;
        }
        wait_until("the Service has both addresses", WAIT_TIMEOUT, || {
            Ok(Some(self.cluster.addresses("both")?).filter(|all| all.len() == 2))
        })
    }

    /// Waits until a pod responds to the client behind the router, and checks that the pod sees the client's source IP.
    pub(crate) fn wait_answer(&self, vip: IpAddr) -> anyhow::Result<()> {
        let seen = wait_until(&format!("{vip} answers"), WAIT_TIMEOUT, || {
            Ok(fetch(&self.far.client, (vip, 80).into(), FETCH_TIMEOUT).ok())
        })?;
        ensure!([self.far.v4, self.far.v6].contains(&seen.client.ip()), "the pod saw {}", seen.client);
        Ok(())
    }

    /// Creates a Service with a pod on each node.
    pub(crate) fn serve(&mut self) -> anyhow::Result<SocketAddr> {
        let pods = self.cluster.add_pods(&[1, 2, 3])?;
        Ok((self.cluster.serve("web", &pods)?, 80).into())
    }

    /// Returns the router's ECMP next hops for `vip`.
    pub(crate) fn next_hops(&self, vip: IpAddr) -> anyhow::Result<BTreeSet<IpAddr>> {
        self.far.next_hops(vip)
    }

    pub(crate) fn wait_next_hops(&self, vip: IpAddr, nodes: &[u8]) -> anyhow::Result<()> {
        let address = |node: &u8| match (vip, self.cluster.lab.node(*node).address) {
            (IpAddr::V4(_), address) => IpAddr::from(address),
            (IpAddr::V6(_), address) => lan_v6(address).into(),
        };
        let expected: BTreeSet<IpAddr> = nodes.iter().map(address).collect();
        let known = || Ok(self.next_hops(vip)? == expected);
        wait_for(&format!("the router has a route to {vip} via nodes {nodes:?}"), WAIT_TIMEOUT, known)
            .with_context(|| format!("next hops: {:?}", self.next_hops(vip)))
    }
}
