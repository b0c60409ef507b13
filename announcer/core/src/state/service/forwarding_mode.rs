//! The forwarding modes, and the settings that select one: the datapath forwards a Service's traffic (`dsr`), or
//! kube-proxy or Cilium does (`passthrough`). The [`Resolver`](crate::state::Resolver) decides the mode of each port.
//!
//! The mode depends on the current cluster state only, so all nodes switch as soon as they see a change, regardless of
//! when their agents started. Connections do not survive a switch. A delay would not save them: it would postpone the
//! reset, and let nodes whose timers differ forward the same Service in different modes.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};

use crate::names;
use crate::state::{ObjectName, Service, limits::Limit};

/// What passthrough mode costs. Every message that suggests the mode includes this clause.
pub const PASSTHROUGH_COST: &str =
    "a failover then takes seconds and breaks connections, and pods may not see the client's source IP";

/// A value of [`names::FORWARDING_ANNOTATION`] or `--forwarding`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ForwardingMode {
    /// The datapath forwards the traffic, with direct server return.
    #[default]
    Dsr,
    /// announcer only announces the VIP, and kube-proxy or Cilium forwards the traffic.
    Passthrough,
}

impl fmt::Display for ForwardingMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dsr => "dsr",
            Self::Passthrough => "passthrough",
        })
    }
}

/// The reason that a Service or one of its ports is in passthrough mode. `Display` gives the user-facing text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Passthrough {
    #[error("the Service has the annotation announcer.dev/forwarding: passthrough")]
    Annotation,
    #[error("the agents run with --forwarding passthrough")]
    Setting,
    /// The key of an annotation or label. See [`crate::state::foreign`].
    #[error("the Service has {0}, which only the node's proxy can apply")]
    Foreign(&'static str),
    #[error(
        "the label service.kubernetes.io/service-proxy-name leaves the Service to another proxy; if that proxy does \
         not run, no client is served: set the annotation announcer.dev/forwarding: dsr"
    )]
    OtherProxy,
    #[error("none of the Service's usable endpoints is on a node that runs announcer")]
    NoAnnouncer,
    #[error("Cilium load-balances the TCPRoutes and UDPRoutes of its Gateways itself")]
    CiliumRoute,
    #[error("the endpoints are not on cluster nodes, so kube-proxy or Cilium forwards the traffic")]
    NoNode,
    #[error(
        "Cilium's XDP load balancer (loadBalancer.acceleration) handles the traffic first; announcer only \
         announces the VIPs"
    )]
    CiliumFirst,
    #[error("announcer's datapath does not support SCTP")]
    Sctp,
    #[error("{0}")]
    OverLimit(Limit),
}

impl Passthrough {
    /// Whether a user would be surprised that the Service is in passthrough mode for this reason, and needs a warning.
    #[must_use]
    pub fn is_unexpected(self) -> bool {
        matches!(self, Self::OtherProxy | Self::NoAnnouncer | Self::CiliumFirst | Self::Sctp | Self::OverLimit(_))
    }
}

/// The administrator's choice of forwarding mode. It must be the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ForwardingSettings {
    /// The mode of Services without a valid [`names::FORWARDING_ANNOTATION`].
    pub mode: ForwardingMode,
    /// Whether `mode` applies even to Services whose annotation requests the other mode.
    pub is_enforced: bool,
}

impl ForwardingSettings {
    /// Returns the instruction for switching a Service to passthrough mode. It is a command if the Service is known.
    pub(crate) fn passthrough_remedy(self, service: Option<&ObjectName>) -> String {
        let allow = if self.is_enforced { "disable --enforce-forwarding and " } else { "" };
        let annotation = format!("{}=passthrough", names::FORWARDING_ANNOTATION);
        let action = match service {
            Some(ObjectName { namespace, name }) => {
                format!("run `kubectl -n {namespace} annotate --overwrite service {name} {annotation}`")
            }
            None => format!("annotate the Service with {annotation}"),
        };
        format!("{allow}{action} (needs kube-proxy or Cilium; {PASSTHROUGH_COST})")
    }

    /// Returns why all ports of `service` are in passthrough mode, or `None` if the Service is in `dsr` mode.
    ///
    /// A Service with a setting that only the node's proxy can apply is passed through even if `dsr` is enforced, unless
    /// the Service itself requests `dsr`. A Cilium Gateway cannot, because the node's proxy serves it in both modes.
    /// `cilium_proxy_name` is [`crate::state::CiliumSettings::proxy_name`].
    #[must_use]
    pub(in crate::state) fn passthrough(
        self,
        service: &Service,
        cilium_proxy_name: Option<&str>,
    ) -> Option<Passthrough> {
        let foreign = || {
            let other_proxy = service.names_other_proxy(cilium_proxy_name).then_some(Passthrough::OtherProxy);
            other_proxy.or_else(|| service.passthrough_setting().map(Passthrough::Foreign))
        };
        match service.requested_mode() {
            Ok(Some(ForwardingMode::Passthrough)) if !self.is_enforced => Some(Passthrough::Annotation),
            Ok(Some(ForwardingMode::Dsr)) if !self.is_enforced || self.mode == ForwardingMode::Dsr => {
                service.is_cilium_proxy().then(foreign).flatten()
            }
            _ if self.mode == ForwardingMode::Passthrough => Some(Passthrough::Setting),
            _ => foreign(),
        }
    }
}

impl Service {
    /// Returns the mode that [`names::FORWARDING_ANNOTATION`] requests, or `None` if it is absent or empty. Case is
    /// ignored.
    ///
    /// # Errors
    /// Returns the annotation's value if it is not a mode.
    pub fn requested_mode(&self) -> Result<Option<ForwardingMode>, &str> {
        match self.annotations.get(names::FORWARDING_ANNOTATION).map(|text| text.trim()) {
            None | Some("") => Ok(None),
            Some(text) if text.eq_ignore_ascii_case("dsr") => Ok(Some(ForwardingMode::Dsr)),
            Some(text) if text.eq_ignore_ascii_case("passthrough") => Ok(Some(ForwardingMode::Passthrough)),
            Some(text) => Err(text),
        }
    }
}

/// How a Service is forwarded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceForwarding {
    /// `dsr` if the datapath forwards any port. `None` if no port is forwarded, because the Service has no IP yet.
    pub mode: Option<ForwardingMode>,
    /// Why the datapath does not forward all ports. Empty if it does.
    pub reason: String,
    /// Whether passthrough mode follows from the configuration, and not from a fault.
    #[serde(rename = "expected")]
    pub is_expected: bool,
}

impl ServiceForwarding {
    /// Summarizes `ports`, in which each entry is the reason for passthrough mode, or `None` in `dsr` mode.
    #[must_use]
    pub fn of_ports(ports: &[Option<Passthrough>]) -> Self {
        if ports.is_empty() {
            return Self { reason: "the Service has no IP that announcer forwards".to_owned(), ..Self::default() };
        }
        let reasons: BTreeSet<Passthrough> = ports.iter().copied().flatten().collect();
        if reasons.is_empty() {
            return Self { mode: Some(ForwardingMode::Dsr), ..Self::default() };
        }
        let is_expected = !reasons.iter().any(|reason| reason.is_unexpected());
        let reason = reasons.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        if ports.iter().all(Option::is_some) {
            return Self { mode: Some(ForwardingMode::Passthrough), reason, is_expected };
        }
        let reason = format!("some ports are forwarded by kube-proxy or Cilium: {reason}");
        Self { mode: Some(ForwardingMode::Dsr), reason, is_expected }
    }
}

#[cfg(test)]
mod tests {
    use super::{ForwardingMode::Dsr, *};
    use crate::state::{AllocatorLease, ClusterState, Heartbeat, Resolver};

    fn annotated(value: &str) -> Service {
        Service { annotations: [(names::FORWARDING_ANNOTATION.into(), value.into())].into(), ..Service::default() }
    }

    #[test]
    fn valid_annotation_overrides_default_mode_unless_enforced() {
        let (annotation, setting) = (Some(Passthrough::Annotation), Some(Passthrough::Setting));
        for (mode, is_enforced, expected) in [
            (Dsr, false, [None, None, annotation, None]),
            (Dsr, true, [None; 4]),
            (ForwardingMode::Passthrough, false, [setting, None, annotation, setting]),
            (ForwardingMode::Passthrough, true, [setting; 4]),
        ] {
            let settings = ForwardingSettings { mode, is_enforced };
            let reasons = ["", "dsr", " passthrough", "nat"].map(|value| settings.passthrough(&annotated(value), None));
            assert_eq!(reasons, expected, "{settings:?}");
        }
    }

    #[test]
    fn annotation_value_is_case_insensitive() {
        assert_eq!(annotated("Passthrough").requested_mode(), Ok(Some(ForwardingMode::Passthrough)));
        assert_eq!(annotated("DSR").requested_mode(), Ok(Some(Dsr)));
        assert_eq!(annotated("NAT").requested_mode(), Err("NAT"));
    }

    #[test]
    fn cilium_gateway_cannot_override_node_annotation_by_requesting_dsr() {
        let mut gateway =
            Service { labels: [(names::CILIUM_GATEWAY_LABEL.into(), "home".into())].into(), ..annotated("dsr") };
        let settings = ForwardingSettings { mode: ForwardingMode::Passthrough, is_enforced: false };
        assert_eq!(settings.passthrough(&gateway, None), None);
        gateway.annotations.insert("service.cilium.io/node".into(), "edge".into());
        assert_eq!(settings.passthrough(&gateway, None), Some(Passthrough::Foreign("service.cilium.io/node")));
    }

    #[test]
    fn proxy_name_label_selects_passthrough_unless_service_requests_dsr() {
        for is_enforced in [false, true] {
            let reasons = ["", "dsr"].map(|value| {
                let labels = [(names::PROXY_NAME_LABEL.into(), "other".into())].into();
                ForwardingSettings { mode: Dsr, is_enforced }
                    .passthrough(&Service { labels, ..annotated(value) }, Some("cilium"))
            });
            assert_eq!(reasons, [Some(Passthrough::OtherProxy), None]);
            assert!(reasons[0].is_some_and(Passthrough::is_unexpected));
        }
    }

    #[test]
    fn state_outside_agent_uses_forwarding_settings_of_allocator() {
        let mut state = ClusterState::new("n1");
        let mut allocator = Heartbeat::default();
        allocator.report.forwarding.mode = ForwardingMode::Passthrough;
        state.membership.insert_heartbeat("n2".to_owned(), allocator);
        state.objects.allocator_lease =
            Some(AllocatorLease { holder: Some("n2".to_owned()), ..AllocatorLease::default() });
        assert_eq!(Resolver::new(&state).passthrough(&Service::default()), Some(Passthrough::Setting));
        state.host.forwarding = Some(ForwardingSettings::default());
        assert_eq!(Resolver::new(&state).passthrough(&Service::default()), None);
    }

    #[test]
    fn service_is_reported_as_forwarded_by_kube_proxy_only_if_all_ports_are() {
        let mode = |ports: &[Option<Passthrough>]| {
            let ServiceForwarding { mode, reason, .. } = ServiceForwarding::of_ports(ports);
            (mode, reason.is_empty())
        };
        assert_eq!(
            mode(&[Some(Passthrough::Sctp), Some(Passthrough::NoNode)]),
            (Some(ForwardingMode::Passthrough), false)
        );
        assert_eq!(mode(&[Some(Passthrough::Sctp), None]), (Some(Dsr), false));
        assert_eq!(mode(&[None]), (Some(Dsr), true));
        assert_eq!(mode(&[]), (None, false));
    }
}
