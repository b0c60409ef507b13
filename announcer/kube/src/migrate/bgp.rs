//! Converts the BGP configuration of other load balancers.

use announcer_core::names;
use jiff::SignedDuration;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{
    Note, Provider, Step,
    metallb::pool_selection,
    name_of, of_kind,
    selectors::{intersection, list, union},
};
use crate::crd::{
    LabelSelector,
    bgp::{BGPClusterConfigSpec, BGPPeerConfigSpec, BGPServiceAdvertisementSpec, ServiceAddress},
};

const CILIUM_CLUSTER: &str = "CiliumBGPClusterConfig";
const CILIUM_PEER: &str = "CiliumBGPPeerConfig";
const CILIUM_ADVERTISEMENT: &str = "CiliumBGPAdvertisement";
/// Cilium's legacy BGP CRD, superseded by CiliumBGPClusterConfig and its related kinds.
const CILIUM_OLD: &str = "CiliumBGPPeeringPolicy";
pub(super) const CILIUM: [&str; 4] = [CILIUM_CLUSTER, CILIUM_PEER, CILIUM_ADVERTISEMENT, CILIUM_OLD];

const METALLB_PEER: &str = "BGPPeer";
const METALLB_ADVERTISEMENT: &str = "BGPAdvertisement";
const METALLB_BFD: &str = "BFDProfile";
pub(super) const METALLB: [&str; 3] = [METALLB_PEER, METALLB_ADVERTISEMENT, METALLB_BFD];

/// Prefix of the label that ties a converted advertisement to a BGP peer.
///
/// MetalLB can restrict an advertisement to certain peers. The converted advertisement gets one label for each of those
/// peers, and each peer's BGPPeerConfig selects its own label.
const PEER_LABEL: &str = "bgp-peer";

/// Migration note for BGP peers that use a password.
const PASSWORD: &str = "store the password in the Secret announcer-bgp in announcer's namespace, under the key specified by \
     authSecretRef";

/// Label selector for all generated objects except the BGPClusterConfigs.
///
/// The BGPClusterConfigs must be applied only after announcer handles the Services. Otherwise, if the old BGP speaker
/// restarted, an agent would take over its session and advertise no routes.
pub(super) const NOT_LAST: &str = "announcer.dev/apply!=last";

/// Returns the step that applies the BGPClusterConfigs. It must precede any step that stops the old BGP speaker,
/// because the API server may be reachable only through a route that the speaker advertises.
pub(super) fn apply_sessions(provider: Provider) -> Step {
    let name = provider.name();
    let text = format!(
        "Apply the remaining objects to configure announcer's BGP sessions. If a session needs a password, create \
         the Secret announcer-bgp first. Each agent connects to the router as soon as {name} closes its BGP session \
         on that node."
    );
    Step::new(&text, &["kubectl apply -f FILE"])
}

/// Returns whether the old BGP speaker can be stopped safely: either it has no peers, or `converted` contains both a
/// BGP session and an advertisement.
pub(super) fn is_replaced(objects: &[Value], converted: &[Value]) -> bool {
    let has = |objects: &[Value], kind: &str| of_kind(objects, kind).next().is_some();
    let has_peers = [CILIUM_CLUSTER, "CiliumBGPPeeringPolicy", METALLB_PEER].iter().any(|kind| has(objects, kind));
    !has_peers || has(converted, "BGPClusterConfig") && has(converted, "BGPServiceAdvertisement")
}

/// Returns a migration step that tells the user to keep the old BGP speaker running, because the converted
/// configuration would not advertise any routes.
pub(super) fn keep_old_speaker(provider: Provider) -> Step {
    let text = format!(
        "Do not remove {} yet: its BGP configuration was not fully converted, so the router would lose all \
         routes. First create a BGPClusterConfig and a BGPServiceAdvertisement manually.",
        provider.name()
    );
    Step::new(&text, &[])
}

/// Returns the step that disables Cilium's BGP control plane. It must come last, because each node's routes are
/// withdrawn for a few seconds.
pub(super) fn disable_cilium() -> Step {
    Step::new(
        "Disable Cilium's BGP control plane. The agents take over the sessions automatically.",
        &[
            "helm -n kube-system upgrade cilium cilium/cilium --version <yours> --reuse-values --set bgpControlPlane.enabled=false \
           --set rollOutCiliumPods=true",
        ],
    )
}

fn object(kind: &str, name: &str, spec: &impl Serialize) -> Option<Value> {
    let version = format!("{}/{}", names::GROUP, names::VERSION);
    let mut spec = serde_json::to_value(spec).ok()?;
    spec.as_object_mut()?.retain(|_, field| *field != json!({}));
    Some(json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}))
}

/// Builds a BGPClusterConfig that is labeled to be applied last, so that the selector [`NOT_LAST`] excludes it.
fn cluster_config(name: &str, spec: &BGPClusterConfigSpec) -> Option<Value> {
    let mut object = object("BGPClusterConfig", name, spec)?;
    object["metadata"]["labels"] = json!({"announcer.dev/apply": "last"});
    Some(object)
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
    let mut converted = Vec::new();
    for cluster in of_kind(objects, CILIUM_CLUSTER) {
        let spec = read::<BGPClusterConfigSpec>(cluster, notes);
        converted.extend(spec.and_then(|spec| cluster_config(name_of(cluster), &spec)));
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
        let Some(mut spec) = read::<BGPServiceAdvertisementSpec>(advertisement, notes) else { continue };
        let count = spec.advertisements.len();
        spec.advertisements.retain(|entry| entry.advertisement_type == "Service" && entry.selector.is_some());
        if spec.advertisements.len() < count {
            let text = "announcer advertises only Service IPs. To keep using Cilium's BGP for other advertisement \
                 types (PodCIDR), give announcer's sessions a different source IP with transport.sourceInterface in \
                 the BGPPeerConfig";
            notes.push(Note::on(advertisement, text));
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
        spec.advertisements.retain(|entry| entry.service.as_ref().is_some_and(|service| !service.addresses.is_empty()));
        if !spec.advertisements.is_empty() {
            let mut object = object("BGPServiceAdvertisement", name_of(advertisement), &spec);
            if let Some(object) = &mut object {
                object["metadata"]["labels"] = advertisement["metadata"]["labels"].clone();
            }
            converted.extend(object);
        }
    }
    notes.extend(of_kind(objects, CILIUM_OLD).map(|old| {
        Note::on(
            old,
            "this legacy resource was not converted; create a BGPClusterConfig with the same neighbors (see \
             docs/guides/bgp.md)",
        )
    }));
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
    for peer in peers.iter().copied() {
        let nodes = advertising_nodes(peer, &advertisements).unwrap_or_default();
        converted.extend(metallb_peer(peer, nodes, have_peers, notes));
    }
    for advertisement in advertisements.iter().copied() {
        let own_peers = peers.iter().copied().filter(|peer| is_advertised_to(advertisement, peer));
        if !list(&advertisement["spec"]["nodeSelectors"]).is_empty() {
            let unrestricted = own_peers.clone().filter(|peer| advertising_nodes(peer, &advertisements).is_none());
            notes.extend(unrestricted.map(|peer| {
                let text = format!(
                    "the nodeSelectors were not converted for peer {}, so every node that has a session with it \
                     advertises the IPs. announcer selects nodes for each peer: give all advertisements for that \
                     peer the same single selector, or set the BGPClusterConfig's nodeSelector",
                    name_of(peer)
                );
                Note::on(advertisement, text)
            }));
        }
        let labels = own_peers.filter(|_| have_peers);
        let labels: serde_json::Map<String, Value> =
            labels.map(|peer| (format!("{PEER_LABEL}/{}", name_of(peer)), "yes".into())).collect();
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
///
/// A BGPServiceAdvertisement has no node selector, and a node has only one session with each peer. The selector can
/// therefore only restrict the whole session.
fn advertising_nodes(peer: &Value, advertisements: &[&Value]) -> Option<LabelSelector> {
    let own = advertisements.iter().filter(|advertisement| is_advertised_to(advertisement, peer));
    let mut selectors = own.map(|advertisement| union(&list(&advertisement["spec"]["nodeSelectors"])));
    let first = selectors.next()?;
    selectors.all(|other| other == first).then_some(first)?
}

/// Converts a BGPPeer. Only the nodes that also match `advertising` get a session.
fn metallb_peer(peer: &Value, advertising: LabelSelector, have_peers: bool, notes: &mut Vec<Note>) -> Vec<Value> {
    let (name, spec) = (name_of(peer), &peer["spec"]);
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
    let selector =
        if have_peers { json!({"matchLabels": {(format!("{PEER_LABEL}/{name}")): "yes"}}) } else { Value::Null };
    let families = ["ipv4", "ipv6"].map(|afi| json!({"afi": afi, "safi": "unicast", "advertisements": selector}));
    let mut config = json!({"spec": {
        "transport": {"peerPort": spec["peerPort"].as_i64().filter(|port| *port != 179)},
        "timers": {"holdTimeSeconds": seconds("holdTime"), "keepAliveTimeSeconds": seconds("keepaliveTime")},
        "authSecretRef": has_password.then_some(name),
        "bfd": text("bfdProfile").map(|_| json!({"enabled": true})),
    }});
    if have_peers {
        config["spec"]["families"] = families.to_vec().into();
    }
    let cluster = read::<BGPClusterConfigSpec>(&cluster, notes).and_then(|spec| cluster_config(name, &spec));
    let config = read::<BGPPeerConfigSpec>(&config, notes).and_then(|spec| object("BGPPeerConfig", name, &spec));
    cluster.into_iter().chain(config).collect()
}

fn metallb_advertisement(advertisement: &Value, objects: &[Value], notes: &mut Vec<Note>) -> Option<Value> {
    let spec = &advertisement["spec"];
    let (pools, pool_selector) = pool_selection::convert(advertisement, objects, notes);
    let all = spec["communities"].as_array().map(Vec::as_slice).unwrap_or_default();
    let all: Vec<&str> = all.iter().filter_map(Value::as_str).collect();
    let is_number = |text: &&&str| text.chars().all(|c| c.is_ascii_digit() || c == ':');
    let large = all.iter().filter_map(|text| text.strip_prefix("large:")).collect::<Vec<_>>();
    let standard: Vec<_> = all.iter().filter(is_number).collect();
    for alias in all.iter().filter(|text| !text.starts_with("large:") && !is_number(text)) {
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
    let spec = read::<BGPServiceAdvertisementSpec>(&whole, notes)?;
    object("BGPServiceAdvertisement", name_of(advertisement), &spec)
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
        BGPClusterConfig tor {"announcer.dev/apply":"last"} {"bgpInstances":[{"localASN":64500,"name":"metallb","peers":[{"name":"tor","peerASN":64501,"peerAddress":"10.0.0.1","peerConfigRef":{"name":"tor"}}]}],"nodeSelector":{"matchLabels":{"rack":"a"}}}
        BGPPeerConfig tor {"authSecretRef":"tor","bfd":{"enabled":true},"families":[{"advertisements":{"matchLabels":{"bgp-peer/tor":"yes"}},"afi":"ipv4","safi":"unicast"},{"advertisements":{"matchLabels":{"bgp-peer/tor":"yes"}},"afi":"ipv6","safi":"unicast"}],"timers":{"holdTimeSeconds":90}}
        BGPClusterConfig spare {"announcer.dev/apply":"last"} {"bgpInstances":[{"localASN":64500,"name":"metallb","peers":[{"autoDiscovery":{"mode":"Unnumbered","unnumbered":{"interface":"eth1"}},"name":"spare","peerASN":64501,"peerConfigRef":{"name":"spare"}}]}]}
        BGPPeerConfig spare {"families":[{"advertisements":{"matchLabels":{"bgp-peer/spare":"yes"}},"afi":"ipv4","safi":"unicast"},{"advertisements":{"matchLabels":{"bgp-peer/spare":"yes"}},"afi":"ipv6","safi":"unicast"}]}
        BGPServiceAdvertisement all {"bgp-peer/tor":"yes"} {"advertisements":[{"advertisementType":"Service","attributes":{"communities":{"large":["1:2:3"],"standard":["65535:65282"]},"localPreference":200},"service":{"addresses":["LoadBalancerIP"],"aggregationLengthIPv6":64}}]}
        BGPPeer tor: store the password in the Secret announcer-bgp in announcer's namespace, under the key specified by authSecretRef
        BGPAdvertisement all: community vpn is a MetalLB alias; replace it with its numeric value
        "#);
    }

    #[test]
    fn advertisement_node_selectors_restrict_peer_only_if_they_agree() {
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
        assert_eq!(nodes, [&json!({"matchLabels": {"rack": "a", "role": "edge"}}), &Value::Null]);
        let [note] = notes.as_slice() else { panic!("{notes:?}") };
        assert!(note.about == "BGPAdvertisement edge" && note.text.contains("peer b"), "{note:?}");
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
    fn cilium_bgp_conversion_drops_entries_without_selector() {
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
spec: {advertisements: [{advertisementType: PodCIDR}, {advertisementType: Service, service: {addresses: [LoadBalancerIP]},
       selector: {matchExpressions: [{key: somekey, operator: NotIn, values: [never-used-value]}]}}]}
",
            ),
            &mut notes,
        );
        insta::assert_snapshot!(shown(&converted, &notes), @r#"
        BGPClusterConfig home {"announcer.dev/apply":"last"} {"bgpInstances":[{"localASN":64514,"name":"main","peers":[{"name":"unifi","peerASN":64513,"peerAddress":"192.168.1.1","peerConfigRef":{"name":"unifi"}}]}]}
        BGPPeerConfig unifi {"families":[{"advertisements":{"matchLabels":{"advertise":"bgp"}},"afi":"ipv4","safi":"unicast"}]}
        BGPServiceAdvertisement services {"advertise":"bgp"} {"advertisements":[{"advertisementType":"Service","selector":{"matchExpressions":[{"key":"somekey","operator":"NotIn","values":["never-used-value"]}]},"service":{"addresses":["LoadBalancerIP"]}}]}
        CiliumBGPAdvertisement services: announcer advertises only Service IPs. To keep using Cilium's BGP for other advertisement types (PodCIDR), give announcer's sessions a different source IP with transport.sourceInterface in the BGPPeerConfig
        "#);
    }
}
