//! `BGPPeerConfig`: BGP session settings.

use std::collections::BTreeMap;

use announcer_core::state::{BgpPeerConfig, Family, GracefulRestart, Selector};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{BGPConfigStatus, Owner, cluster::AddressFamily};
use crate::crd::LabelSelector;

/// Specifies the session settings and advertisements for a BGP peer. Every field has a default.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, CustomResource, KubeSchema)]
#[kube(
    group = "announcer.dev",
    version = "v1alpha1",
    kind = "BGPPeerConfig",
    plural = "bgppeerconfigs",
    singular = "bgppeerconfig",
    shortname = "anbgppeer",
    category = "announcer",
    doc = "BGPPeerConfig specifies the session settings for a BGP peer and which advertisements are sent to that \
         peer.",
    status = "BGPConfigStatus",
    derive = "PartialEq",
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].reason"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct BGPPeerConfigSpec {
    /// TCP transport settings for the session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transport: Option<Transport>,
    /// BGP timers. Defaults to a hold time of 9 s and a keepalive interval of 3 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timers: Option<Timers>,
    /// The key in the Secret `announcer-bgp` that holds the session's TCP MD5 password (RFC 2385).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub auth_secret_ref: Option<String>,
    /// Graceful restart (RFC 4724), which makes the peer retain routes while an agent restarts. Enabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub graceful_restart: Option<GracefulRestartSpec>,
    /// BFD settings. BFD must also be enabled on the peer. Disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bfd: Option<Bfd>,
    /// Whether routes in `dsr` mode carry a MULTI_EXIT_DISC (MED). The nodes lower it to steer the peer away from a
    /// failed node, and toward the endpoints of a `Local` Service. Such a route stays while no endpoint is ready, so
    /// disable this if another cluster advertises the same IPs. Defaults to true.
    #[serde(default, rename = "sendMED", skip_serializing_if = "Option::is_none")]
    pub send_med: Option<bool>,
    /// IP TTL of the session's packets. Defaults to 255, which allows a peer any number of hops away.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 255))]
    pub ebgp_multihop: Option<i32>,
    /// The address families to advertise to the peer. Defaults to IPv4 and IPv6, with all advertisements.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub families: Vec<AdvertisedFamily>,
}

/// TCP transport settings for the session.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Transport {
    /// TCP port of the peer. Defaults to 179.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65_535))]
    pub peer_port: Option<i32>,
    /// The node interface whose address is the session's source address. Defaults to the interface of the route to the
    /// peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 15))]
    pub source_interface: Option<String>,
}

/// BGP timers, in seconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.keepAliveTimeSeconds) || !has(self.holdTimeSeconds) || self.keepAliveTimeSeconds <= self.holdTimeSeconds")
    .message("keepAliveTimeSeconds must not exceed holdTimeSeconds; one third of the hold time is typical").field_path(".keepAliveTimeSeconds"))]
pub struct Timers {
    /// Maximum interval between connection attempts, in seconds. Defaults to 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub connect_retry_time_seconds: Option<i32>,
    /// Proposed hold time in seconds. The session uses the lower of the two peers' values. Defaults to 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 3, max = 65_535))]
    pub hold_time_seconds: Option<i32>,
    /// KEEPALIVE interval in seconds. Defaults to one third of the hold time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65_535))]
    pub keep_alive_time_seconds: Option<i32>,
}

/// Graceful restart settings (RFC 4724).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GracefulRestartSpec {
    /// Whether graceful restart is enabled.
    pub enabled: bool,
    /// How long the peer retains routes, in seconds. Defaults to 15, or to 120 if the session carries a pod CIDR,
    /// or if an IP is advertised by only one node when the session starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 4_095))]
    pub restart_time_seconds: Option<i32>,
}

/// Bidirectional Forwarding Detection (RFC 5880). The timers configured on the peer apply.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Bfd {
    /// Whether nodes respond to the peer's BFD session.
    pub enabled: bool,
}

/// An address family and the advertisements sent for it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AdvertisedFamily {
    /// The address family identifier (AFI).
    pub afi: AddressFamily,
    /// The subsequent address family identifier (SAFI). Must be unicast.
    #[schemars(extend("enum" = ["unicast"]))]
    pub safi: String,
    /// Selects BGPRouteAdvertisements by label. If omitted or empty, all are selected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertisements: Option<LabelSelector>,
}

impl BGPPeerConfigSpec {
    /// Converts the spec to the agent's internal `BgpPeerConfig`. Invalid fields are listed in the result's `errors`.
    pub(super) fn to_state(&self, owner: Owner) -> BgpPeerConfig {
        let default = BgpPeerConfig::default();
        let mut errors = Vec::new();
        let transport = self.transport.clone().unwrap_or_default();
        let timers = self.timers.clone().unwrap_or_default();
        let hold_time = number("spec.timers.holdTimeSeconds", timers.hold_time_seconds, &mut errors);
        let hold_time = hold_time.unwrap_or(default.hold_time);
        let keepalive = number("spec.timers.keepAliveTimeSeconds", timers.keep_alive_time_seconds, &mut errors);
        // The API server fills in Cilium's default of 1, so that value is treated as unset.
        let ttl = self.ebgp_multihop.filter(|ttl| owner == Owner::Announcer || *ttl != 1);
        let restart =
            self.graceful_restart.clone().unwrap_or(GracefulRestartSpec { enabled: true, restart_time_seconds: None });
        let restart_time = number("spec.gracefulRestart.restartTimeSeconds", restart.restart_time_seconds, &mut errors);
        BgpPeerConfig {
            port: number("spec.transport.peerPort", transport.peer_port, &mut errors).unwrap_or(default.port),
            source_link: transport.source_interface,
            password: self.auth_secret_ref.clone(),
            connect_retry: number(
                "spec.timers.connectRetryTimeSeconds",
                timers.connect_retry_time_seconds,
                &mut errors,
            )
            .unwrap_or(default.connect_retry),
            hold_time,
            keepalive: keepalive.unwrap_or(hold_time / 3).clamp(1, hold_time),
            graceful_restart: match (restart.enabled, restart_time) {
                (false, _) => GracefulRestart::Off,
                (true, None) => GracefulRestart::Automatic,
                (true, Some(seconds)) => GracefulRestart::Seconds(seconds),
            },
            ttl: number("spec.ebgpMultihop", ttl, &mut errors).unwrap_or(default.ttl),
            families: self.families(owner, &mut errors),
            bfd: self.bfd.as_ref().is_some_and(|bfd| bfd.enabled),
            sends_med: self.send_med.unwrap_or(default.sends_med),
            errors,
            ..default
        }
    }

    fn families(&self, owner: Owner, errors: &mut Vec<String>) -> BTreeMap<Family, Option<Selector>> {
        if self.families.is_empty() {
            let all = owner.selector(None, "", errors);
            return [Family::V4, Family::V6].map(|family| (family, all.clone())).into();
        }
        let families = self.families.iter().enumerate().filter(|(_, family)| family.safi == "unicast");
        families
            .map(|(i, family)| {
                let field = format!("spec.families[{i}].advertisements");
                (family.afi.to_state(), owner.selector(family.advertisements.as_ref(), &field, errors))
            })
            .collect()
    }
}

/// Converts a number to a narrower type, and records an error if it is out of range.
fn number<N: TryFrom<i32>>(field: &str, number: Option<i32>, errors: &mut Vec<String>) -> Option<N> {
    let number = number?;
    let converted = N::try_from(number).ok();
    if converted.is_none() {
        errors.push(format!("{field}: {number} is out of range"));
    }
    converted
}
