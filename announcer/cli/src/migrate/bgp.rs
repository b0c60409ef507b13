//! Converts the BGP configuration of other load balancers.

use announcer_core::names;
use announcer_kube::crd::{
    LabelSelector,
    bgp::{BGPClusterConfigSpec, BGPPeerConfigSpec, BGPRouteAdvertisementSpec, ServiceAddress},
};
use jiff::SignedDuration;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{
    Note,
    metallb::pool_selection,
    name_of, node_groups, of_kind, peering_policy,
    selectors::{intersection, list, union},
};

pub(super) const CILIUM_CLUSTER: &str = "CiliumBGPClusterConfig";
pub(super) const CILIUM_PEER: &str = "CiliumBGPPeerConfig";
pub(super) const CILIUM_ADVERTISEMENT: &str = "CiliumBGPAdvertisement";
pub(super) const CILIUM: [&str; 4] = [CILIUM_CLUSTER, CILIUM_PEER, CILIUM_ADVERTISEMENT, peering_policy::KIND];
/// The `advertisementType`, and the legacy `selectorType`, of the routes to a node's pods.
pub(super) const POD_CIDR: &str = "PodCIDR";

pub(super) const METALLB_PEER: &str = "BGPPeer";
pub(super) const METALLB_ADVERTISEMENT: &str = "BGPAdvertisement";
const METALLB_BFD: &str = "BFDProfile";
pub(super) const METALLB: [&str; 3] = [METALLB_PEER, METALLB_ADVERTISEMENT, METALLB_BFD];

/// Prefix of the label that ties a converted advertisement to a BGP peer.
///
/// MetalLB can restrict an advertisement to certain peers. The converted advertisement gets one label for each of those
/// peers, and each peer's BGPPeerConfig selects its own label.
const PEER_LABEL: &str = "bgp-peer";
/// The label by which the BGPPeerConfig of a [node group](node_groups) selects its advertisements.
const ADVERTISEMENT_LABEL: &str = "bgp-advertisement";

/// Migration note for BGP peers that use a password.
const PASSWORD: &str = "store the password in the Secret announcer-bgp in announcer's namespace, under the key specified by \
     authSecretRef";

/// Returns Cilium's BGP objects, with each CiliumBGPPeeringPolicy translated to the kinds that replaced it.
pub(super) fn with_modern_kinds(objects: &[Value], notes: &mut Vec<Note>) -> Vec<Value> {
    let legacy = of_kind(objects, peering_policy::KIND).flat_map(|policy| peering_policy::modernize(policy, notes));
    CILIUM.iter().flat_map(|kind| of_kind(objects, kind)).cloned().chain(legacy).collect()
}

fn object(kind: &str, name: &str, spec: &impl Serialize) -> Option<Value> {
    let version = format!("{}/{}", names::GROUP, names::VERSION);
    let mut spec = serde_json::to_value(spec).ok()?;
    spec.as_object_mut()?.retain(|_, field| *field != json!({}));
    Some(json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}))
}

/// Parses the `spec` of another load balancer's object into announcer's type `S`, ignoring unknown fields. On failure,
/// adds a migration note and returns `None`.
fn read<S: DeserializeOwned>(object: &Value, notes: &mut Vec<Note>) -> Option<S> {
    let spec = serde_json::from_value(object["spec"].clone());
    spec.map_err(|error| notes.push(Note::on(object, format!("skipped because it cannot be parsed: {error}")))).ok()
}

/// Converts Cilium's BGP objects. The fields are the same, but an absent selector matches nothing in Cilium and
/// everything in announcer.
pub(super) fn of_cilium(objects: &[Value], notes: &mut Vec<Note>) -> Vec<Value> {
    let objects = &with_modern_kinds(objects, notes);
    let mut converted = Vec::new();
    for cluster in of_kind(objects, CILIUM_CLUSTER) {
        let spec = read::<BGPClusterConfigSpec>(cluster, notes);
        converted.extend(spec.and_then(|spec| object("BGPClusterConfig", name_of(cluster), &spec)));
    }
    for peer in of_kind(objects, CILIUM_PEER) {
        let Some(mut spec) = read::<BGPPeerConfigSpec>(peer, notes) else { continue };
        spec.families.retain(|family| family.advertisements.is_some());
        spec.ebgp_multihop = spec.ebgp_multihop.filter(|ttl| *ttl > 1);
        if spec.families.is_empty() {
            notes.push(Note::on(peer, "skipped because no entry in spec.families selects an advertisement"));
            continue;
        }
        if spec.auth_secret_ref.is_some() {
            notes.push(Note::on(peer, PASSWORD));
        }
        converted.extend(object("BGPPeerConfig", name_of(peer), &spec));
    }
    for advertisement in of_kind(objects, CILIUM_ADVERTISEMENT) {
        let Some(mut spec) = read::<BGPRouteAdvertisementSpec>(advertisement, notes) else { continue };
        // Cilium advertises nothing for an incomplete Service entry. Other types are retirement blockers.
        spec.advertisements.retain(|entry| match entry.advertisement_type.as_str() {
            "Service" => entry.selector.is_some() && entry.service.is_some(),
            other => other == POD_CIDR,
        });
        for entry in spec.advertisements.iter_mut().filter(|entry| entry.advertisement_type == POD_CIDR) {
            // Cilium ignores these fields, but announcer's CRD rejects them.
            (entry.service, entry.selector) = (None, None);
        }
        for service in spec.advertisements.iter_mut().filter_map(|entry| entry.service.as_mut()) {
            if service.addresses.contains(&ServiceAddress::ClusterIP) {
                service.addresses.retain(|address| *address != ServiceAddress::ClusterIP);
                notes.push(Note::on(
                    advertisement,
                    "announcer does not advertise ClusterIPs; change the selected Services to type LoadBalancer",
                ));
            }
        }
        spec.advertisements.retain(|entry| entry.service.as_ref().is_none_or(|service| !service.addresses.is_empty()));
        if !spec.advertisements.is_empty() {
            let mut object = object("BGPRouteAdvertisement", name_of(advertisement), &spec);
            if let Some(object) = &mut object {
                object["metadata"]["labels"] = advertisement["metadata"]["labels"].clone();
            }
            converted.extend(object);
        }
    }
    converted
}

/// Converts MetalLB's BGP objects. Each peer becomes a BGPPeerConfig and its own BGPClusterConfig, because peers can
/// select different nodes.
pub(super) fn of_metallb(objects: &[Value], notes: &mut Vec<Note>) -> Vec<Value> {
    let peers: Vec<&Value> = of_kind(objects, METALLB_PEER).collect();
    let advertisements: Vec<&Value> = of_kind(objects, METALLB_ADVERTISEMENT).collect();
    let have_peers =
        advertisements.iter().any(|one| one["spec"]["peers"].as_array().is_some_and(|all| !all.is_empty()));
    let mut converted = Vec::new();
    let mut grouped = Vec::new();
    for peer in peers.iter().copied() {
        let name = name_of(peer);
        if let Some(nodes) = advertising_nodes(peer, &advertisements) {
            let own = have_peers.then(|| json!({"matchLabels": {(format!("{PEER_LABEL}/{name}")): "yes"}}));
            converted.extend(metallb_peer(peer, name, nodes, own, notes));
            continue;
        }
        let own = advertisements.iter().filter(|advertisement| is_advertised_to(advertisement, peer));
        let own: Vec<_> = own.map(|one| (name_of(one), list(&one["spec"]["nodeSelectors"]))).collect();
        let groups = node_groups::divide(&own).unwrap_or_else(|| {
            let text = "its advertisements have too many combinations of nodeSelectors, so every node advertises all \
                 of them. Give the nodes of each combination a common label, and select that";
            notes.push(Note::on(peer, text));
            let advertisements = own.iter().map(|(name, _)| *name).collect();
            vec![node_groups::NodeGroup { nodes: LabelSelector::default(), advertisements }]
        });
        for (i, group) in groups.into_iter().enumerate() {
            let rule = json!({"key": ADVERTISEMENT_LABEL, "operator": "In", "values": group.advertisements});
            let (name, own) = (format!("{name}-{}", i + 1), json!({"matchExpressions": [rule]}));
            // Every group would add the same notes.
            let notes = if i == 0 { &mut *notes } else { &mut Vec::new() };
            converted.extend(metallb_peer(peer, &name, group.nodes, Some(own), notes));
            grouped.extend(group.advertisements);
        }
    }
    for advertisement in advertisements.iter().copied() {
        let own_peers = peers.iter().copied().filter(|peer| have_peers && is_advertised_to(advertisement, peer));
        let mut labels: serde_json::Map<String, Value> =
            own_peers.map(|peer| (format!("{PEER_LABEL}/{}", name_of(peer)), "yes".into())).collect();
        if grouped.contains(&name_of(advertisement)) {
            labels.insert(ADVERTISEMENT_LABEL.to_owned(), name_of(advertisement).into());
        }
        converted.extend(metallb_advertisement(advertisement, objects, notes).map(|mut object| {
            if !labels.is_empty() {
                object["metadata"]["labels"] = labels.into();
            }
            object
        }));
    }
    notes.extend(of_kind(objects, METALLB_BFD).map(|profile| {
        Note::on(
            profile,
            "announcer uses the router's BFD intervals, so configure them on the router. Only single-hop BFD \
             without echo mode is supported",
        )
    }));
    converted
}

fn is_advertised_to(advertisement: &Value, peer: &Value) -> bool {
    let named = advertisement["spec"]["peers"].as_array().map(Vec::as_slice).unwrap_or_default();
    named.is_empty() || named.iter().any(|name| name == name_of(peer))
}

/// Returns the selector for the nodes that advertise routes to `peer`. Returns `None` if its advertisements select
/// different nodes, or if their `nodeSelectors` cannot be merged.
fn advertising_nodes(peer: &Value, advertisements: &[&Value]) -> Option<LabelSelector> {
    let own = advertisements.iter().filter(|advertisement| is_advertised_to(advertisement, peer));
    let mut selectors = own.map(|advertisement| union(&list(&advertisement["spec"]["nodeSelectors"])));
    let first = selectors.next().unwrap_or_else(|| Some(LabelSelector::default()));
    selectors.all(|other| other == first).then_some(first)?
}

/// Converts a BGPPeer to two objects called `name`. Only the nodes that also match `advertising` get a session.
/// `selector` selects the advertisements; `None` selects all.
fn metallb_peer(
    peer: &Value,
    name: &str,
    advertising: LabelSelector,
    selector: Option<Value>,
    notes: &mut Vec<Note>,
) -> Vec<Value> {
    let spec = &peer["spec"];
    let text = |field: &str| spec[field].as_str().filter(|text| !text.is_empty());
    let seconds = |field: &str| {
        let time: SignedDuration = text(field)?.parse().ok()?;
        Some(time.as_secs()).filter(|seconds| *seconds > 0)
    };
    let nodes = union(&list(&spec["nodeSelectors"])).unwrap_or_else(|| {
        let text = "the nodeSelectors cannot be merged into one selector, so the peer applies to all nodes. Give the \
             nodes a common label and select it in spec.nodeSelector";
        notes.push(Note::on(peer, text));
        Default::default()
    });
    if text("password").is_some() || text("passwordSecret").is_some() || spec["passwordSecret"]["name"].is_string() {
        notes.push(Note::on(peer, PASSWORD));
    }
    for field in ["vrf", "sourceAddress", "routerID"].into_iter().filter(|field| text(field).is_some()) {
        notes.push(Note::on(
            peer,
            format!("{field} is not supported: announcer uses the node's address and routing table"),
        ));
    }
    let has_password = text("password").is_some() || spec["passwordSecret"]["name"].is_string();
    let mut entry = json!({"name": name, "peerConfigRef": {"name": name}});
    entry["peerASN"] = spec["peerASN"].as_i64().unwrap_or(0).into();
    match text("interface") {
        Some(link) => entry["autoDiscovery"] = json!({"mode": "Unnumbered", "unnumbered": {"interface": link}}),
        None => entry["peerAddress"] = spec["peerAddress"].clone(),
    }
    let cluster = json!({"spec": {
        "nodeSelector": intersection(nodes, advertising),
        "bgpInstances": [{"name": "metallb", "localASN": spec["myASN"], "peers": [entry]}],
    }});
    let families = ["ipv4", "ipv6"].map(|afi| json!({"afi": afi, "safi": "unicast", "advertisements": selector}));
    let mut config = json!({"spec": {
        "transport": {"peerPort": spec["peerPort"].as_i64().filter(|port| *port != 179)},
        "timers": {"holdTimeSeconds": seconds("holdTime"), "keepAliveTimeSeconds": seconds("keepaliveTime")},
        "authSecretRef": has_password.then(|| name_of(peer)),
        "bfd": text("bfdProfile").map(|_| json!({"enabled": true})),
    }});
    if selector.is_some() {
        config["spec"]["families"] = families.to_vec().into();
    }
    let cluster =
        read::<BGPClusterConfigSpec>(&cluster, notes).and_then(|spec| object("BGPClusterConfig", name, &spec));
    let config = read::<BGPPeerConfigSpec>(&config, notes).and_then(|spec| object("BGPPeerConfig", name, &spec));
    cluster.into_iter().chain(config).collect()
}

/// Whether a community of a BGPAdvertisement is a name that one of MetalLB's Community objects defines.
pub(super) fn is_alias(community: &str) -> bool {
    !community.starts_with("large:") && !community.chars().all(|c| c.is_ascii_digit() || c == ':')
}

fn metallb_advertisement(advertisement: &Value, objects: &[Value], notes: &mut Vec<Note>) -> Option<Value> {
    let spec = &advertisement["spec"];
    let (pools, pool_selector) = pool_selection::convert(advertisement, objects, notes);
    let all = spec["communities"].as_array().map(Vec::as_slice).unwrap_or_default();
    let all: Vec<&str> = all.iter().filter_map(Value::as_str).collect();
    let large = all.iter().filter_map(|text| text.strip_prefix("large:")).collect::<Vec<_>>();
    let standard: Vec<_> = all.iter().filter(|text| !text.starts_with("large:") && !is_alias(text)).collect();
    for alias in all.iter().filter(|text| is_alias(text)) {
        notes.push(Note::on(
            advertisement,
            format!("community {alias} is a MetalLB alias; replace it with its numeric value"),
        ));
    }
    let length = |field: &str, whole: i64| spec[field].as_i64().filter(|length| *length < whole);
    let preference = spec["localPref"].as_i64().filter(|preference| *preference > 0);
    let communities = (!all.is_empty()).then(|| json!({"standard": standard, "large": large}));
    let attributes = (preference.is_some() || communities.is_some())
        .then(|| json!({"localPreference": preference, "communities": communities}));
    let lengths = [length("aggregationLength", 32), length("aggregationLengthV6", 128)];
    let service = lengths.iter().any(Option::is_some).then(|| {
        json!({"addresses": ["LoadBalancerIP"], "aggregationLengthIPv4": lengths[0], "aggregationLengthIPv6": lengths[1]})
    });
    let entry = json!({
        "advertisementType": "Service", "service": service, "attributes": attributes,
        "pools": pools, "poolSelector": pool_selector,
    });
    // Both serviceSelectors and advertisement entries are ORed, so each selector becomes one entry.
    let selecting = |selector| {
        let mut entry = entry.clone();
        entry["selector"] = json!(selector);
        entry
    };
    let entries: Vec<Value> = list(&spec["serviceSelectors"]).into_iter().map(selecting).collect();
    let whole = json!({"spec": {"advertisements": if entries.is_empty() { vec![entry] } else { entries }}});
    let spec = read::<BGPRouteAdvertisementSpec>(&whole, notes)?;
    object("BGPRouteAdvertisement", name_of(advertisement), &spec)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migrate::fixtures::objects;

    fn shown(converted: &[Value], notes: &[Note]) -> String {
        let line = |object: &Value| {
            let labels = object["metadata"].get("labels").map_or(String::new(), |labels| format!(" {labels}"));
            format!("{} {}{labels} {}\n", object["kind"].as_str().unwrap(), name_of(object), object["spec"])
        };
        let notes = notes.iter().map(|note| format!("{}: {}\n", note.about, note.text));
        converted.iter().map(line).chain(notes).collect()
    }

    #[test]
    fn converts_metallb_bgp_peers_and_advertisements() {
        let mut notes = Vec::new();
        let converted = of_metallb(
            &objects(
                "
kind: BGPPeer
metadata: {name: tor}
spec: {myASN: 64500, peerASN: 64501, peerAddress: 10.0.0.1, peerPort: 179, holdTime: 1m30s, bfdProfile: fast, passwordSecret: {name: tor},
       nodeSelectors: [{matchLabels: {rack: a}}]}
---
kind: BGPPeer
metadata: {name: spare}
spec: {myASN: 64500, peerASN: 64501, interface: eth1}
---
kind: BGPAdvertisement
metadata: {name: all}
spec: {aggregationLength: 32, aggregationLengthV6: 64, localPref: 200, communities: ['65535:65282', 'large:1:2:3', vpn], peers: [tor]}
",
            ),
            &mut notes,
        );
        insta::assert_snapshot!(shown(&converted, &notes), @r#"
        BGPClusterConfig tor {"bgpInstances":[{"localASN":64500,"name":"metallb","peers":[{"name":"tor","peerASN":64501,"peerAddress":"10.0.0.1","peerConfigRef":{"name":"tor"}}]}],"nodeSelector":{"matchLabels":{"rack":"a"}}}
        BGPPeerConfig tor {"authSecretRef":"tor","bfd":{"enabled":true},"families":[{"advertisements":{"matchLabels":{"bgp-peer/tor":"yes"}},"afi":"ipv4","safi":"unicast"},{"advertisements":{"matchLabels":{"bgp-peer/tor":"yes"}},"afi":"ipv6","safi":"unicast"}],"timers":{"holdTimeSeconds":90}}
        BGPClusterConfig spare {"bgpInstances":[{"localASN":64500,"name":"metallb","peers":[{"autoDiscovery":{"mode":"Unnumbered","unnumbered":{"interface":"eth1"}},"name":"spare","peerASN":64501,"peerConfigRef":{"name":"spare"}}]}]}
        BGPPeerConfig spare {"families":[{"advertisements":{"matchLabels":{"bgp-peer/spare":"yes"}},"afi":"ipv4","safi":"unicast"},{"advertisements":{"matchLabels":{"bgp-peer/spare":"yes"}},"afi":"ipv6","safi":"unicast"}]}
        BGPRouteAdvertisement all {"bgp-peer/tor":"yes"} {"advertisements":[{"advertisementType":"Service","attributes":{"communities":{"large":["1:2:3"],"standard":["65535:65282"]},"localPreference":200},"service":{"addresses":["LoadBalancerIP"],"aggregationLengthIPv6":64}}]}
        BGPPeer tor: store the password in the Secret announcer-bgp in announcer's namespace, under the key specified by authSecretRef
        BGPAdvertisement all: community vpn is a MetalLB alias; replace it with its numeric value
        "#);
    }

    #[test]
    fn advertisements_with_different_nodes_get_separate_sessions() {
        let mut notes = Vec::new();
        let all = objects(
            "
kind: BGPPeer
metadata: {name: a}
spec: {myASN: 64500, peerASN: 64501, peerAddress: 10.0.0.1, nodeSelectors: [{matchLabels: {rack: a}}]}
---
kind: BGPPeer
metadata: {name: b}
spec: {myASN: 64500, peerASN: 64501, peerAddress: 10.0.0.2}
---
kind: BGPAdvertisement
metadata: {name: edge}
spec: {nodeSelectors: [{matchLabels: {role: edge}}]}
---
kind: BGPAdvertisement
metadata: {name: everywhere}
spec: {peers: [b]}
",
        );
        let converted = of_metallb(&all, &mut notes);
        let nodes: Vec<_> = of_kind(&converted, "BGPClusterConfig").map(|one| &one["spec"]["nodeSelector"]).collect();
        let role = |operator| json!({"matchExpressions": [{"key": "role", "operator": operator, "values": ["edge"]}]});
        assert_eq!(nodes, [&json!({"matchLabels": {"rack": "a", "role": "edge"}}), &role("In"), &role("NotIn")]);
        let selected = "/spec/families/0/advertisements/matchExpressions/0/values";
        let selected: Vec<_> = of_kind(&converted, "BGPPeerConfig").filter_map(|one| one.pointer(selected)).collect();
        assert_eq!(selected, [&json!(["edge", "everywhere"]), &json!(["everywhere"])]);
        let is_labeled = |one: &Value| one["metadata"]["labels"][ADVERTISEMENT_LABEL] == name_of(one);
        assert!(of_kind(&converted, "BGPRouteAdvertisement").all(is_labeled) && notes.is_empty(), "{notes:?}");
    }

    #[test]
    fn bgp_conversion_keeps_selectors_and_drops_cluster_ips() {
        let mut notes = Vec::new();
        let all = objects(
            "
kind: BGPAdvertisement
metadata: {name: some}
spec: {serviceSelectors: [{matchLabels: {app: a}}, {matchLabels: {tier: b}}]}
---
kind: BFDProfile
metadata: {name: fast}
spec: {receiveInterval: 100}
---
kind: CiliumBGPAdvertisement
metadata: {name: inner, labels: {}}
spec: {advertisements: [{advertisementType: Service, service: {addresses: [ClusterIP, ExternalIP]}, selector: {}}]}
",
        );
        let converted = [of_metallb(&all, &mut notes), of_cilium(&all, &mut notes)].concat();
        let entries = |at: usize| &converted[at]["spec"]["advertisements"];
        let selectors = [0, 1].map(|at| entries(0)[at]["selector"]["matchLabels"].clone());
        assert_eq!(selectors, [json!({"app": "a"}), json!({"tier": "b"})]);
        assert_eq!(entries(1)[0]["service"]["addresses"], json!(["ExternalIP"]));
        let about: Vec<_> = notes.iter().map(|note| note.about.as_str()).collect();
        assert_eq!(about, ["BFDProfile fast", "CiliumBGPAdvertisement inner"]);
    }

    #[test]
    fn cilium_bgp_conversion_keeps_pod_cidrs_and_drops_entries_without_selector() {
        let mut notes = Vec::new();
        let converted = of_cilium(
            &objects(
                "
kind: CiliumBGPClusterConfig
metadata: {name: home}
spec: {bgpInstances: [{name: main, localASN: 64514, localPort: 179, peers: [{name: unifi, peerASN: 64513, peerAddress: 192.168.1.1,
       peerConfigRef: {group: cilium.io, kind: CiliumBGPPeerConfig, name: unifi}}]}]}
---
kind: CiliumBGPPeerConfig
metadata: {name: unifi}
spec: {ebgpMultihop: 1, families: [{afi: ipv4, safi: unicast, advertisements: {matchLabels: {advertise: bgp}}}, {afi: ipv6, safi: unicast}]}
---
kind: CiliumBGPAdvertisement
metadata: {name: services, labels: {advertise: bgp}}
spec: {advertisements: [{advertisementType: PodCIDR, selector: {}, service: {addresses: [ClusterIP]}, attributes: {localPreference: 50}},
       {advertisementType: Service, service: {addresses: [ExternalIP]}}, {advertisementType: Service, service: {addresses: [LoadBalancerIP]},
       selector: {matchExpressions: [{key: somekey, operator: NotIn, values: [never-used-value]}]}}]}
",
            ),
            &mut notes,
        );
        insta::assert_snapshot!(shown(&converted, &notes), @r#"
        BGPClusterConfig home {"bgpInstances":[{"localASN":64514,"name":"main","peers":[{"name":"unifi","peerASN":64513,"peerAddress":"192.168.1.1","peerConfigRef":{"name":"unifi"}}]}]}
        BGPPeerConfig unifi {"families":[{"advertisements":{"matchLabels":{"advertise":"bgp"}},"afi":"ipv4","safi":"unicast"}]}
        BGPRouteAdvertisement services {"advertise":"bgp"} {"advertisements":[{"advertisementType":"PodCIDR","attributes":{"localPreference":50}},{"advertisementType":"Service","selector":{"matchExpressions":[{"key":"somekey","operator":"NotIn","values":["never-used-value"]}]},"service":{"addresses":["LoadBalancerIP"]}}]}
        "#);
    }
}
