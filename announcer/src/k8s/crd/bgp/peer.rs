//! `BGPPeerConfig`: how to speak to a router.

use std::collections::BTreeMap;

use announcer_core::state::{BgpPeerConfig, Family, GracefulRestart, Selector};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{BGPConfigStatus, Owner, cluster::AddressFamily};
use crate::k8s::crd::LabelSelector;

/// How agents speak to a router, and what they tell it. Every field has a default.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, CustomResource, KubeSchema)]
#[kube(
    group = "announcer.dev",
    version = "v1alpha1",
    kind = "BGPPeerConfig",
    plural = "bgppeerconfigs",
    singular = "bgppeerconfig",
    shortname = "anbgppeer",
    category = "announcer",
    doc = "Says how announcer speaks BGP to a router, and which advertisements the router gets.",
    status = "BGPConfigStatus",
    derive = "PartialEq",
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].reason"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct BGPPeerConfigSpec {
    /// The way to the router.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transport: Option<Transport>,
    /// Absent: hold time 9 s, keepalive 3 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timers: Option<Timers>,
    /// The name of a password for the session (TCP MD5, RFC 2385): a key of the Secret `announcer-bgp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub auth_secret_ref: Option<String>,
    /// Whether the router keeps the routes while an agent restarts (RFC 4724). Absent: it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub graceful_restart: Option<GracefulRestartSpec>,
    /// Whether nodes answer the router's BFD, which must be on there as well. Absent: they do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bfd: Option<Bfd>,
    /// Time to live of the session's packets. Absent: 255, which reaches a router at any distance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 255))]
    pub ebgp_multihop: Option<i32>,
    /// The IP families that the router is told about. Absent: both, with all advertisements.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub families: Vec<AdvertisedFamily>,
}

/// The way to the router.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Transport {
    /// The router's TCP port. Absent: 179.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65_535))]
    pub peer_port: Option<i32>,
    /// The node's link whose address the session comes from. Absent: the one that leads to the router.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 15))]
    pub source_interface: Option<String>,
}

/// Times in seconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.keepAliveTimeSeconds) || !has(self.holdTimeSeconds) || self.keepAliveTimeSeconds <= self.holdTimeSeconds")
    .message("keepAliveTimeSeconds: longer than holdTimeSeconds; a third of it is usual").field_path(".keepAliveTimeSeconds"))]
pub struct Timers {
    /// The longest time between two attempts to reach the router. Absent: 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub connect_retry_time_seconds: Option<i32>,
    /// After this silence either side takes the other for dead. Absent: 9. The lower one of both sides counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 3, max = 65_535))]
    pub hold_time_seconds: Option<i32>,
    /// Absent: a third of the hold time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65_535))]
    pub keep_alive_time_seconds: Option<i32>,
}

/// Graceful restart.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GracefulRestartSpec {
    /// Whether the router keeps the routes.
    pub enabled: bool,
    /// For how long. Absent: 15, or 120 where a single node advertises an address when the session begins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 4_095))]
    pub restart_time_seconds: Option<i32>,
}

/// Bidirectional forwarding detection (RFC 5880). The router's own times count.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Bfd {
    /// Whether the router watches the nodes.
    pub enabled: bool,
}

/// An IP family, and what the router is told of it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AdvertisedFamily {
    /// The IP family.
    pub afi: AddressFamily,
    /// Always unicast.
    #[schemars(extend("enum" = ["unicast"]))]
    pub safi: String,
    /// Selects BGPServiceAdvertisements by their labels. Absent or empty: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertisements: Option<LabelSelector>,
}

impl BGPPeerConfigSpec {
    /// Never fails: mistakes are listed in `errors`, with their fields.
    pub(super) fn to_state(&self, owner: Owner) -> BgpPeerConfig {
        let default = BgpPeerConfig::default();
        let mut errors = Vec::new();
        let transport = self.transport.clone().unwrap_or_default();
        let timers = self.timers.clone().unwrap_or_default();
        let hold_time = number("spec.timers.holdTimeSeconds", timers.hold_time_seconds, &mut errors);
        let hold_time = hold_time.unwrap_or(default.hold_time);
        let keepalive = number("spec.timers.keepAliveTimeSeconds", timers.keep_alive_time_seconds, &mut errors);
        // An API server writes Cilium's default of 1 into its objects.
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

/// A number that the schema has checked, in the type that has room for it.
fn number<N: TryFrom<i32>>(field: &str, number: Option<i32>, errors: &mut Vec<String>) -> Option<N> {
    let number = number?;
    let converted = N::try_from(number).ok();
    if converted.is_none() {
        errors.push(format!("{field}: {number} is out of range"));
    }
    converted
}
