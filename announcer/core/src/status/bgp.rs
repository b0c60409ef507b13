//! Status of the BGP resources: whether sessions are established, and which resource is misconfigured.

use super::{are_shown, condition, cut, is_new, stalled};
use crate::{
    api_writes::{BgpStatus, EventSeverity, EventSubject, ObjectEvent, Write, WriteSequence},
    bgp,
    health::local::BFD_UNUSED,
    names,
    problem::ProblemKind,
    state::{
        BgpAdvertisement, BgpClusterConfig, BgpKind, BgpPeerConfig, ClusterState, Moment, NodeReport, ReportedSession,
        ShownStatus,
    },
    status_reason::StatusReason,
};

/// Status, reason and message of the `Ready` condition.
type ReadyCondition = (bool, StatusReason, String);

/// Returns the status updates for BGP resources whose status has changed. Cilium's resources are not updated.
pub(crate) fn steps(state: &ClusterState, now: Moment) -> impl Iterator<Item = WriteSequence> {
    let is_own = |name: &String| names::cilium_name(name).is_none();
    let clusters =
        state.objects.bgp.clusters.iter().filter(move |(name, _)| is_own(name)).filter_map(move |(name, cluster)| {
            let (sessions, verdict) = of_cluster(state, name, cluster, now);
            step(BgpKind::ClusterConfig, name, &cluster.shown, Some(sessions), verdict, &cluster.errors)
        });
    let peers = state.objects.bgp.peers.iter().filter(move |(name, _)| is_own(name));
    let peers = peers.filter_map(|(name, config)| {
        step(BgpKind::PeerConfig, name, &config.shown, None, of_peer_config(state, name, config), &config.errors)
    });
    let advertisements = state.objects.bgp.advertisements.iter().filter(move |(name, _)| is_own(name));
    let advertisements = advertisements.filter_map(|(name, object)| {
        step(BgpKind::RouteAdvertisement, name, &object.shown, None, of_advertisement(state, object), &object.errors)
    });
    clusters.chain(peers).chain(advertisements)
}

fn step(
    kind: BgpKind,
    name: &str,
    shown: &ShownStatus,
    sessions: Option<u64>,
    (ready, reason, message): ReadyCondition,
    spec_errors: &[String],
) -> Option<WriteSequence> {
    let ready = condition(&shown.conditions, shown.generation, names::CONDITION_READY, ready, reason, message);
    let mut events = Vec::new();
    if matches!(
        reason,
        StatusReason::Problem(ProblemKind::BGPSessionDown)
            | StatusReason::Problem(ProblemKind::BGPConfigInvalid)
            | StatusReason::Problem(ProblemKind::BFDUnused)
    ) && is_new(&shown.conditions, &ready)
    {
        let subject = EventSubject::Bgp { kind, name: name.to_owned(), uid: shown.uid.clone() };
        let note = cut(ready.message.clone());
        events.push(ObjectEvent { subject, severity: EventSeverity::Warning, reason, note });
    }
    // A reference to a missing BGPPeerConfig is not stalled, because one commit may create both objects in any order.
    let stalled = stalled(&shown.conditions, &ready, reason).filter(|_| !spec_errors.is_empty());
    let conditions: Vec<_> = std::iter::once(ready).chain(stalled).collect();
    if shown.sessions == sessions && are_shown(&shown.conditions, &conditions) {
        return None;
    }
    let status = BgpStatus { sessions, conditions };
    let write = Write::SetBgpStatus { kind, name: name.to_owned(), uid: shown.uid.clone(), status };
    Some(WriteSequence { writes: vec![write], events })
}

/// Returns the number of established sessions and the `Ready` condition of a BGPClusterConfig.
fn of_cluster(state: &ClusterState, name: &str, cluster: &BgpClusterConfig, now: Moment) -> (u64, ReadyCondition) {
    let of_cluster = format!("{name}/");
    let sessions = bgp::staying_reports(state, now).flat_map(|(node, report)| {
        let sessions = report.bgp_sessions.iter().filter(|(session, _)| session.starts_with(&of_cluster));
        sessions.map(move |(session, reported)| (node, session, reported))
    });
    let has_session = |report: &NodeReport| report.bgp_sessions.keys().any(|session| session.starts_with(&of_cluster));
    let unwatched = bgp::staying_reports(state, now).find(|(_, report)| report.is_bfd_unused && has_session(report));
    let default = BgpPeerConfig::default();
    let unresolved = cluster.peers.iter().find_map(|peer| {
        let problem = state.objects.bgp_peer_config(name, peer, &default).err()?;
        Some(format!("cannot configure BGP peer {name}/{}: {problem}", peer.name))
    });
    let (mut up, mut failing) = (0, None);
    for (node, session, reported) in sessions {
        match reported {
            ReportedSession::Established => up += 1,
            ReportedSession::Down(error) => {
                failing = failing.or_else(|| Some(format!("BGP session from {node} to {session} is down: {error}")))
            }
        }
    }
    let verdict = match (cluster.errors.first().cloned().or(unresolved), failing) {
        (Some(error), _) => (false, StatusReason::Problem(ProblemKind::BGPConfigInvalid), error),
        (None, Some(failing)) => (true, StatusReason::Problem(ProblemKind::BGPSessionDown), failing),
        (None, None) if !state.objects.nodes.values().any(|node| cluster.node_selector.matches(&node.labels)) => (
            true,
            StatusReason::NoBGPSession,
            "spec.nodeSelector matches no node; correct the selector, or label the nodes".to_owned(),
        ),
        (None, None) if up == 0 => {
            let why = "no BGP session is established yet; if this persists, run `kubectl announcer status`";
            (true, StatusReason::NoBGPSession, why.to_owned())
        }
        (None, None) => match unwatched {
            Some((node, _)) => (
                true,
                StatusReason::Problem(ProblemKind::BFDUnused),
                format!("BGP sessions are established, but there is a problem on {node}: {BFD_UNUSED}"),
            ),
            None => (true, StatusReason::BGPReady, "all BGP sessions are established".to_owned()),
        },
    };
    (up, verdict)
}

fn of_peer_config(state: &ClusterState, name: &str, config: &BgpPeerConfig) -> ReadyCondition {
    let clusters = state.objects.bgp.clusters.iter().filter(|(cluster, _)| names::cilium_name(cluster).is_none());
    let mut peers = clusters.flat_map(|(_, cluster)| &cluster.peers);
    if let Some(error) = config.errors.first() {
        (
            false,
            StatusReason::Problem(ProblemKind::BGPConfigInvalid),
            format!("this BGPPeerConfig is invalid, so the sessions that use it are not started: {error}"),
        )
    } else if peers.any(|peer| peer.config.as_deref() == Some(name)) {
        (true, StatusReason::BGPConfigReady, "this BGPPeerConfig is used by at least one BGP peer".to_owned())
    } else {
        let why = "this BGPPeerConfig is not used by any BGP peer; reference it from a peer's peerConfigRef in a \
             BGPClusterConfig";
        (true, StatusReason::BGPConfigUnused, why.to_owned())
    }
}

fn of_advertisement(state: &ClusterState, object: &BgpAdvertisement) -> ReadyCondition {
    if let Some(error) = object.errors.first() {
        return (
            false,
            StatusReason::Problem(ProblemKind::BGPConfigInvalid),
            format!("invalid entries are ignored: {error}"),
        );
    }
    let default = BgpPeerConfig::default();
    let mut peers = state
        .objects
        .bgp
        .clusters
        .iter()
        .flat_map(|(name, cluster)| cluster.peers.iter().map(move |peer| (name, peer)));
    let is_told = peers.any(|(name, peer)| {
        let config = state.objects.bgp_peer_config(name, peer, &default);
        config.is_ok_and(|config| config.selects_in_any_family(object))
    });
    let is_selected = || {
        state
            .objects
            .services
            .iter()
            .filter(|(_, service)| service.load_balancer || !service.external_ips.is_empty())
            .any(|(name, service)| {
                let labels = service.selectable_labels(name);
                let entries = object.services.iter().filter(|entry| entry.pools.contains_ip_of(state, service));
                entries.flat_map(|entry| &entry.selector).any(|selector| selector.matches(&labels))
            })
    };
    let why = if !is_told {
        "this advertisement is not used by any BGP peer; check that a BGPClusterConfig exists and is ready, and \
         that `families` in the peer's BGPPeerConfig selects this advertisement"
    } else if object.pod_cidrs.is_none() && !is_selected() {
        "no Service matches the selector and has an IP from the selected pools; correct selector, pools or \
         poolSelector, or label the Services to advertise"
    } else {
        return (true, StatusReason::BGPConfigReady, "this advertisement is used by at least one BGP peer".to_owned());
    };
    (true, StatusReason::BGPConfigUnused, why.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ipam::fixtures::{run, state},
        state::{AdvertisedServices, BgpPeer, BgpPeerAddress, Heartbeat, Node, ObjectName, Selector, Service},
    };

    #[test]
    fn bgp_cluster_config_status_counts_established_sessions_and_reports_failures() {
        let mut state = state([]);
        state.objects.bgp.clusters.insert("home".into(), BgpClusterConfig::default());
        state.objects.bgp.clusters.insert("cilium.io/other".into(), BgpClusterConfig::default());
        let shown = |state: &mut ClusterState, sessions: [Option<Option<&str>>; 2]| {
            for (node, session) in ["n1", "n2"].into_iter().zip(sessions) {
                state.objects.nodes.insert(node.into(), Node { ready: true, ..Node::default() });
                let mut heartbeat = Heartbeat::default();
                let error = session
                    .map(|error| ("home/main/router".to_owned(), ReportedSession::from(error.map(str::to_owned))));
                heartbeat.report.bgp_sessions.extend(error);
                state.membership.insert_heartbeat(node.into(), heartbeat);
            }
            let steps: Vec<WriteSequence> = steps(state, Moment::default()).collect();
            let events = steps.iter().map(|step| step.events.len()).sum::<usize>();
            run(state, steps.iter().flat_map(|step| &step.writes));
            assert_eq!(super::steps(state, Moment::default()).count(), 0, "a second plan must write nothing");
            let shown = &state.objects.bgp.clusters["home"].shown;
            assert_eq!(shown.conditions[0].status, shown.conditions[0].reason != "BGPConfigInvalid");
            (shown.sessions, shown.conditions[0].reason.clone(), shown.conditions.len(), events)
        };
        assert_eq!(shown(&mut state, [None, None]), (Some(0), "NoBGPSession".to_owned(), 1, 0));
        let failing = [Some(None), Some(Some("hold timer expired"))];
        assert_eq!(shown(&mut state, failing), (Some(1), "BGPSessionDown".to_owned(), 1, 1));
        assert_eq!(
            state.objects.bgp.clusters["home"].shown.conditions[0].message,
            "BGP session from n2 to home/main/router is down: hold timer expired"
        );
        assert_eq!(shown(&mut state, [Some(None); 2]), (Some(2), "BGPReady".to_owned(), 1, 0));
        state.membership.heartbeats_mut().get_mut("n2").unwrap().report.is_bfd_unused = true;
        let events = steps(&state, Moment::default()).flat_map(|step| step.events).map(|event| event.reason);
        assert_eq!(events.collect::<Vec<_>>(), [StatusReason::Problem(ProblemKind::BFDUnused)]);
        state.objects.bgp.clusters.get_mut("home").unwrap().errors.push("spec: wrong".into());
        assert_eq!(shown(&mut state, [Some(None); 2]), (Some(2), "BGPConfigInvalid".to_owned(), 2, 1));
        state.membership.heartbeats_mut().get_mut("n2").unwrap().report.leaving = true;
        assert_eq!(
            of_cluster(&state, "home", &state.objects.bgp.clusters["home"], Moment::default()).0,
            1,
            "n2's agent has stopped"
        );
        let node_selector = Selector { match_labels: [("edge".into(), "yes".into())].into(), ..Selector::default() };
        let (_, (_, _, why)) = of_cluster(
            &state,
            "other",
            &BgpClusterConfig { node_selector, ..BgpClusterConfig::default() },
            Moment::default(),
        );
        assert!(why.contains("nodeSelector"), "{why}");
    }

    /// Returns the `Ready` reasons of the BGPClusterConfig, the BGPPeerConfig and the BGPRouteAdvertisement.
    fn reasons(state: &mut ClusterState) -> [String; 3] {
        let steps: Vec<WriteSequence> = steps(state, Moment::default()).collect();
        run(state, steps.iter().flat_map(|step| &step.writes));
        assert_eq!(super::steps(state, Moment::default()).count(), 0, "a second plan must write nothing");
        let bgp = &state.objects.bgp;
        [&bgp.clusters["home"].shown, &bgp.peers["router"].shown, &bgp.advertisements["all"].shown]
            .map(|shown| shown.conditions[0].reason.clone())
    }

    #[test]
    fn bgp_resources_report_unused_or_invalid_configuration() {
        let mut state = state([]);
        let address = BgpPeerAddress::Ip { ip: [192, 0, 2, 1].into(), link: None };
        let peer = BgpPeer { name: "main/router".into(), local_asn: 64_513, asn: None, address, config: None };
        let cluster = BgpClusterConfig { peers: vec![peer], ..BgpClusterConfig::default() };
        state.objects.bgp.clusters.insert("home".into(), cluster);
        state.objects.bgp.peers.insert("router".into(), BgpPeerConfig::default());
        let services =
            vec![AdvertisedServices { selector: Some(Selector::default()), ..AdvertisedServices::default() }];
        state
            .objects
            .bgp
            .advertisements
            .insert("all".into(), BgpAdvertisement { services, ..BgpAdvertisement::default() });
        assert_eq!(reasons(&mut state), ["NoBGPSession", "BGPConfigUnused", "BGPConfigUnused"]);

        let name = ObjectName { namespace: "shop".into(), name: "web".into() };
        state.objects.services.insert(name, Service { load_balancer: true, ..Service::default() });
        let config = |state: &mut ClusterState, name: &str| {
            state.objects.bgp.clusters.get_mut("home").unwrap().peers[0].config = Some(name.to_owned());
        };
        config(&mut state, "router");
        assert_eq!(reasons(&mut state), ["NoBGPSession", "BGPConfigReady", "BGPConfigReady"]);
        config(&mut state, "other");
        assert_eq!(reasons(&mut state), ["BGPConfigInvalid", "BGPConfigUnused", "BGPConfigUnused"]);

        config(&mut state, "router");
        state.objects.bgp.peers.get_mut("router").unwrap().errors.push("spec: wrong".into());
        state.objects.bgp.advertisements.get_mut("all").unwrap().errors.push("spec: wrong".into());
        assert_eq!(reasons(&mut state), ["BGPConfigInvalid", "BGPConfigInvalid", "BGPConfigInvalid"]);
        let message = &state.objects.bgp.clusters["home"].shown.conditions[0].message;
        assert!(message.contains("home/main/router") && message.ends_with("spec: wrong"), "{message}");
    }
}
