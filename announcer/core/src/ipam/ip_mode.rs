//! `ipMode` in a Service's status: how nodes and pods reach its address (KEP-1860).

use super::{IpMode, assignments::Assignments, refusal::Refusal};
use crate::{
    names,
    state::{
        CiliumXdp, ClusterState, NamedService, Resolver, Service, admission::Fallback, source_ranges::SourceRangeError,
    },
};

impl Assignments<'_, '_> {
    /// Sets each Service's requested `ipMode`, or records why it is not supported.
    ///
    /// A Service whose source ranges the node's proxy would misread always gets `Proxy`, which hides its IPs from that
    /// proxy. Otherwise, the proxy would serve the denied clients whose packets bypass the datapath.
    pub(super) fn set_ip_modes(&mut self, state: &ClusterState) {
        for claim in &mut self.claims {
            let service = claim.named.service;
            let denies_all = service.source_range_errors().iter().any(SourceRangeError::denies_all);
            if denies_all || is_deny_list_misread(state, service) {
                claim.ip_mode = IpMode::Proxy;
                if !denies_all && Resolver::new(state).is_passed_through(claim.named) {
                    let refusal = Refusal::malformed(
                        "needs Cilium in passthrough mode, because other proxies would serve only the listed \
                         clients; no client is served in this mode; use dsr mode or an allow list",
                    );
                    claim.refusals.push(refusal.at(names::SOURCE_RANGES_POLICY_ANNOTATION, "deny"));
                }
                continue;
            }
            match requested(service) {
                Ok(IpMode::Proxy) if must_be_visible_to_proxy(state, claim.named) => claim.refusals.push(
                    Refusal::malformed(
                        "is not supported for a Cilium Gateway or a Service in passthrough mode, because in-cluster \
                         clients would be unable to reach the Service; falling back to ipMode VIP",
                    )
                    .at(names::IP_MODE_ANNOTATION, "Proxy"),
                ),
                Ok(IpMode::Proxy) if state.objects.cilium.has_bpf_host_routing => {
                    claim.refusals.push(Refusal::bpf_host_routing().at(names::IP_MODE_ANNOTATION, "Proxy"));
                }
                Ok(mode) => claim.ip_mode = mode,
                Err(refusal) => claim.refusals.push(refusal),
            }
        }
    }
}

/// Whether the Service has a deny list, and a proxy other than Cilium, which would take it for an allow list.
fn is_deny_list_misread(state: &ClusterState, service: &Service) -> bool {
    if service.source_ranges.is_none() || !service.has_deny_list() {
        return false;
    }
    match state.objects.cilium.xdp {
        _ if service.is_cilium_proxy() => false,
        // Keep the published mode until Cilium's settings have been read.
        CiliumXdp::Unknown => service.ingress.iter().all(|at| at.ip_mode.as_deref() == Some(IpMode::Proxy.name())),
        _ if service.names_other_proxy(state.objects.cilium.proxy_name.as_deref()) => true,
        CiliumXdp::Used => false,
        CiliumXdp::Unused | CiliumXdp::Unreadable => !state.objects.cilium.replaces_kube_proxy,
    }
}

/// Parses the Service's `ip-mode` annotation. The default is `VIP`.
fn requested(service: &Service) -> Result<IpMode, Refusal> {
    match service.annotations.get(names::IP_MODE_ANNOTATION).map(|text| text.trim()) {
        None | Some("" | "VIP") => Ok(IpMode::Vip),
        Some("Proxy") => Ok(IpMode::Proxy),
        Some(text) => {
            Err(Refusal::malformed("must be VIP or Proxy; falling back to VIP").at(names::IP_MODE_ANNOTATION, text))
        }
    }
}

/// Whether kube-proxy or Cilium serves any IP of the Service. They ignore addresses with `ipMode: Proxy`.
fn must_be_visible_to_proxy(state: &ClusterState, named @ NamedService { service, .. }: NamedService<'_>) -> bool {
    service.is_cilium_proxy()
        || Resolver::new(state).is_passed_through(named)
        || state.admission.vips_without_room(service).any(|(_, over)| over.fallback == Fallback::Passthrough)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ipam::fixtures::{condition, name, pool, service, settle, state},
        state::{Endpoint, Heartbeat, Moment, Protocol, ServicePort, SliceEndpoints, StateEvent, WatchUpdate},
    };

    fn filtered(policy: &str, mode: &str) -> Service {
        let annotations = [(names::SOURCE_RANGES_POLICY_ANNOTATION, policy), (names::FORWARDING_ANNOTATION, mode)];
        Service {
            annotations: annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            source_ranges: Some(vec!["192.0.2.0/24".parse().unwrap()]),
            ..service()
        }
    }

    fn allocate(web: Service, has_cilium: bool) -> ClusterState {
        let mut state = state([("p", pool(&["10.0.0.1/32"]))]);
        (state.objects.cilium.xdp, state.objects.cilium.replaces_kube_proxy) = (CiliumXdp::Unused, has_cilium);
        state.objects.services.insert(name("web"), web);
        settle(&mut state);
        state
    }

    fn ip_mode(state: &ClusterState) -> &str {
        state.objects.services[&name("web")].ingress[0].ip_mode.as_deref().unwrap()
    }

    /// Returns a cluster with agents on n1 and n2, and a Service that requests `ipMode: Proxy` and has a pod on n1.
    fn proxied() -> ClusterState {
        let ports = vec![ServicePort { name: String::new(), protocol: Protocol::Tcp, port: 80, node_port: None }];
        let annotations = [(names::IP_MODE_ANNOTATION.to_owned(), "Proxy".to_owned())].into();
        let mut state = allocate(Service { annotations, ports, ..service() }, false);
        for node in ["n1", "n2"] {
            state.membership.insert_heartbeat(node.to_owned(), Heartbeat::default());
        }
        move_endpoint(&mut state, Some("n1"));
        state
    }

    /// Moves the only endpoint to `node`, or out of the cluster. Runs the allocator if the event requires that, and
    /// returns whether it did.
    fn move_endpoint(state: &mut ClusterState, node: Option<&str>) -> bool {
        let endpoint = Endpoint {
            port_name: String::new(),
            protocol: Protocol::Tcp,
            ip: [10, 244, 0, 1].into(),
            port: 80,
            node: node.map(str::to_owned),
            pod: None,
            ready: true,
            serving: true,
            terminating: false,
        };
        let update = WatchUpdate::Apply(name("web"), SliceEndpoints::of(name("web"), vec![endpoint]));
        let change = state.apply(StateEvent::EndpointSlices(update), Moment::default());
        assert!(change.reconciles());
        if change.allocation.is_some() {
            settle(state);
        }
        change.allocation.is_some()
    }

    #[test]
    fn ip_mode_follows_endpoints_between_pods_and_external_hosts() {
        let mut state = proxied();
        for (node, expected) in [(None, ("VIP", "MalformedRequest")), (Some("n2"), ("Proxy", "Satisfied"))] {
            move_endpoint(&mut state, node);
            assert_eq!((ip_mode(&state), condition(&state, "web").0.as_str()), expected, "{node:?}");
        }
    }

    #[test]
    fn endpoint_change_within_one_mode_starts_no_allocation_run() {
        let mut state = proxied();
        assert!(!move_endpoint(&mut state, Some("n2")));
        assert!(move_endpoint(&mut state, None));
        assert!(!move_endpoint(&mut state, Some("node-without-agent")));
    }

    #[test]
    fn vip_is_hidden_from_proxy_that_would_misread_source_ranges() {
        let labels = [(names::PROXY_NAME_LABEL.into(), "other".into())].into();
        for (web, has_cilium, expected) in [
            (filtered("allow", "passthrough"), false, ("VIP", "Satisfied")),
            (filtered("deny", "passthrough"), true, ("VIP", "Satisfied")),
            (filtered("deny", "dsr"), false, ("Proxy", "Satisfied")),
            (filtered("deny", "passthrough"), false, ("Proxy", "MalformedRequest")),
            (filtered("block", "passthrough"), true, ("Proxy", "Satisfied")),
            (Service { source_ranges: None, ..filtered("deny", "passthrough") }, false, ("VIP", "Satisfied")),
            (Service { labels, ..filtered("deny", "") }, true, ("Proxy", "MalformedRequest")),
        ] {
            let state = allocate(web.clone(), has_cilium);
            assert_eq!((ip_mode(&state), condition(&state, "web").0.as_str()), expected, "{web:?}");
        }
    }

    #[test]
    fn ip_mode_of_deny_list_is_kept_until_cilium_settings_are_known() {
        for (has_cilium, expected) in [(true, "VIP"), (false, "Proxy")] {
            let mut state = allocate(filtered("deny", "dsr"), has_cilium);
            state.objects.cilium = Default::default();
            settle(&mut state);
            assert_eq!(ip_mode(&state), expected);
        }
    }

    #[test]
    fn proxy_name_label_that_selects_cilium_has_no_effect() {
        for mode in ["", "passthrough"] {
            let labels = [(names::PROXY_NAME_LABEL.into(), "cilium".into())].into();
            let mut state = allocate(Service { labels, ..filtered("deny", mode) }, true);
            assert_eq!(ip_mode(&state), "Proxy");
            state.objects.cilium.proxy_name = Some("cilium".to_owned());
            settle(&mut state);
            assert_eq!((ip_mode(&state), condition(&state, "web").0.as_str()), ("VIP", "Satisfied"), "{mode}");
            let web = &state.objects.services[&name("web")];
            assert_eq!(Resolver::new(&state).passthrough(web).is_some(), mode == "passthrough");
            assert!(web.conditions.iter().all(|condition| condition.kind != names::CONDITION_SETTINGS_IGNORED));
        }
    }
}
