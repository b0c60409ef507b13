//! Decides whether the old load balancer can stop announcing IPs, and whether its BGP speaker can run alongside
//! announcer's.

use announcer_core::state::ClusterState;
use announcer_kube::crd::{
    bgp::{BGPClusterConfigSpec, BGPPeerConfigSpec, BGPRouteAdvertisementSpec},
    cilium::{POLICY, policy_spec},
};
use serde::Deserialize;
use serde_json::Value;

use super::{
    Note,
    bgp::{
        CILIUM_ADVERTISEMENT, CILIUM_CLUSTER, CILIUM_PEER, METALLB_ADVERTISEMENT, METALLB_PEER, POD_CIDR, is_alias,
        with_modern_kinds,
    },
    metallb::FRR_CONFIGURATION,
    name_of, of_kind, peering_policy,
};

/// The blocker for a configuration of MetalLB's FRR that announcer does not take over.
const SECOND_JOB: &str = "FRR also runs this configuration, which MetalLB did not generate. If FRR stopped, the nodes \
     would lose the routes that it receives or advertises. Move it to another routing daemon or delete it, and run \
     migrate again";

/// Returns the reasons why routes or announcements would be lost if the old load balancer stopped. `migrated` is the
/// cluster state after the migration.
pub(super) fn blockers(objects: &[Value], migrated: &ClusterState) -> Vec<Note> {
    let unconverted = |object| Some(Note::on(object, why_unconverted(object, migrated)?));
    let mut blockers: Vec<Note> = objects.iter().filter_map(unconverted).collect();
    let peering = [CILIUM_CLUSTER, peering_policy::KIND, METALLB_PEER];
    let peer = peering.iter().find_map(|kind| of_kind(objects, kind).next());
    // Before 0.13, MetalLB was configured with a ConfigMap.
    let has_peers = |map: &&Value| map["data"]["config"].as_str().is_some_and(|text| text.contains("peer-address"));
    let Some(peer) = peer.or_else(|| of_kind(objects, "ConfigMap").find(has_peers)) else { return blockers };
    if migrated.objects.bgp.clusters.is_empty() || migrated.objects.bgp.advertisements.is_empty() {
        let text = "the BGP configuration was not fully converted, so the router would lose all routes. After the \
             second commit, create a BGPRouteAdvertisement, and a BGPClusterConfig if no peer was converted. Then \
             run migrate again";
        blockers.push(Note::on(peer, text));
    }
    if of_kind(&with_modern_kinds(objects, &mut Vec::new()), CILIUM_ADVERTISEMENT).any(needs_cilium) {
        let text = "Cilium advertises routes that announcer does not, such as pod IP pools or ClusterIPs, so it must keep \
             its sessions, and announcer's need another source IP. migrate writes commit 2b once each BGPPeerConfig \
             in the cluster has its own transport.sourceInterface. After that commit, remove only Cilium's L2 \
             policies and its advertisements of load balancer IPs";
        blockers.push(Note::on(peer, text));
    }
    blockers
}

/// Whether a CiliumBGPAdvertisement has routes that announcer cannot advertise.
fn needs_cilium(advertisement: &Value) -> bool {
    advertisement["spec"]["advertisements"].as_array().into_iter().flatten().any(|entry| {
        let mut addresses = entry["service"]["addresses"].as_array().into_iter().flatten();
        // In Cilium, an entry without a selector matches no Service.
        let has_cluster_ips = entry["selector"].is_object() && addresses.any(|address| address == "ClusterIP");
        match entry["advertisementType"].as_str() {
            Some("Service") => has_cluster_ips,
            other => other != Some(POD_CIDR),
        }
    })
}

/// Returns why announcer cannot take over what `object` configures, or `None` if it can.
fn why_unconverted(object: &Value, migrated: &ClusterState) -> Option<&'static str> {
    let spec = &object["spec"];
    let is_unreadable = match object["kind"].as_str()? {
        METALLB_PEER => return why_session_differs(spec, migrated),
        METALLB_ADVERTISEMENT => return why_communities_differ(spec),
        FRR_CONFIGURATION => return (!is_generated_by_metallb(object)).then_some(SECOND_JOB),
        "ConfigMap" if name_of(object) == "bgpextras" => return has_extra_configuration(object).then_some(SECOND_JOB),
        POLICY => policy_spec(object).is_err(),
        CILIUM_CLUSTER => BGPClusterConfigSpec::deserialize(spec).is_err(),
        CILIUM_PEER => BGPPeerConfigSpec::deserialize(spec).is_err(),
        CILIUM_ADVERTISEMENT => BGPRouteAdvertisementSpec::deserialize(spec).is_err(),
        _ => false,
    };
    is_unreadable.then_some(
        "the object cannot be parsed, so its announcements would be lost. Correct or delete it, and run migrate again",
    )
}

/// Whether an FRRConfiguration is the one that MetalLB's speaker writes for its node (`internal/bgp/frrk8s`).
fn is_generated_by_metallb(configuration: &Value) -> bool {
    let node = configuration["spec"]["nodeSelector"]["matchLabels"]["kubernetes.io/hostname"].as_str();
    node.is_some() && name_of(configuration).strip_prefix("metallb-") == node
}

/// Whether the ConfigMap `bgpextras` has text that MetalLB appends to its FRR configuration.
fn has_extra_configuration(map: &Value) -> bool {
    map["data"]["extras"].as_str().is_some_and(|text| !text.trim().is_empty())
}

/// Returns why the routes of the MetalLB BGPAdvertisement with this `spec` would lose a community, or `None`.
fn why_communities_differ(spec: &Value) -> Option<&'static str> {
    spec["communities"].as_array()?.iter().filter_map(Value::as_str).any(is_alias).then_some(
        "its routes would lose a community that is given as an alias, and the router could then pass them on. Replace \
         each alias with its numeric value, and run migrate again",
    )
}

/// Returns why announcer cannot open the session of the MetalLB BGPPeer with this `spec`, or `None` if it can.
fn why_session_differs(spec: &Value, migrated: &ClusterState) -> Option<&'static str> {
    if spec["vrf"].as_str().is_some_and(|vrf| !vrf.is_empty()) {
        return Some(
            "announcer cannot open a session in a VRF, so the router would lose its routes. Move the session to the \
             default VRF, and run migrate again",
        );
    }
    let source = spec["sourceAddress"].as_str()?.parse().ok()?;
    let is_node_address = migrated.objects.nodes.values().any(|node| node.addresses.contains(&source));
    let has_source_interface = migrated.objects.bgp.peers.values().any(|config| config.source_link.is_some());
    (!is_node_address && !has_source_interface).then_some(
        "sourceAddress is not the address of a Node, so the router may reject announcer's session. After the first \
         commit, set transport.sourceInterface in the BGPPeerConfig, and run migrate again",
    )
}

/// Copies `transport.sourceInterface` from the cluster's BGPPeerConfigs to the `converted` ones that replace them.
pub(super) fn keep_source_interfaces(converted: &mut [Value], state: &ClusterState) {
    for config in converted.iter_mut().filter(|object| object["kind"] == "BGPPeerConfig") {
        if let Some(interface) = source_interface(state, name_of(config)) {
            config["spec"]["transport"]["sourceInterface"] = interface.into();
        }
    }
}

/// Whether each of announcer's sessions has a source interface that the old speaker is not configured to use.
pub(super) fn has_own_source(objects: &[Value], migrated: &ClusterState) -> bool {
    let is_shared = |interface: &str| {
        of_kind(objects, CILIUM_PEER).any(|config| config["spec"]["transport"]["sourceInterface"] == interface)
            // MetalLB's source address can be on any interface.
            || of_kind(objects, METALLB_PEER).any(|peer| peer["spec"]["sourceAddress"].is_string())
    };
    migrated.objects.bgp.clusters.values().flat_map(|cluster| &cluster.peers).all(|peer| {
        let interface = peer.config.as_ref().and_then(|config| source_interface(migrated, config));
        interface.is_some_and(|interface| !is_shared(interface))
    })
}

fn source_interface<'s>(state: &'s ClusterState, peer_config: &str) -> Option<&'s str> {
    state.objects.bgp.peers.get(peer_config)?.source_link.as_deref()
}
