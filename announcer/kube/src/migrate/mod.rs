//! Plans the migration from another load balancer: converts its objects, reports what cannot be converted, and lists
//! the steps that preserve every Service's IP.
//!
//! This module performs no I/O. The caller reads the objects and prints the result.

mod bgp;
mod cilium;
#[cfg(test)]
mod fixtures;
mod foreign_settings;
mod gateways;
mod in_use;
mod kube_vip;
mod metallb;
mod selectors;
mod sharing;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, net::IpAddr};

use announcer_core::{
    ipam::{Classless, IpamSettings, preview::Preview},
    names,
    state::{ClusterState, ObjectName, Policy, Pool, Service},
};
use kube::{Resource, ResourceExt};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::crd::{L2AnnouncementPolicy, LoadBalancerIPPool, LoadBalancerIPPoolSpec};

/// The load balancer to migrate from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Provider {
    Cilium,
    Metallb,
    KubeVip,
}

/// Identifies Kubernetes objects to read from the cluster for a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectQuery {
    pub group: &'static str,
    pub kind: &'static str,
    /// Namespace and name of the single object to read. `None` reads all objects of the kind.
    pub only: Option<(&'static str, &'static str)>,
}

/// A migration plan: the converted objects, the differences in behaviour, and the steps for the user to perform.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Migration {
    pub pools: Vec<LoadBalancerIPPool>,
    pub policies: Vec<L2AnnouncementPolicy>,
    /// The converted BGPClusterConfigs, BGPPeerConfigs and BGPServiceAdvertisements.
    pub bgp: Vec<Value>,
    /// Changes that the user must make to Services before migrating.
    pub edits: Vec<ServiceEdit>,
    /// Notes on settings that cannot be converted, or can be converted only approximately.
    pub notes: Vec<Note>,
    /// The steps of the migration, in order.
    pub steps: Vec<Step>,
    /// Services whose IPs would change. This is empty for a safe migration.
    pub address_changes: Vec<AddressChange>,
}

/// A note for the user about behaviour that will differ after the migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Note {
    /// The object that the note refers to, such as `BGPPeer metallb-system/router`.
    pub about: String,
    /// What differs, and what to do about it.
    pub text: String,
}

/// One step of the migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Step {
    pub text: String,
    /// Shell commands for this step.
    pub commands: Vec<String>,
}

/// A change that the user must make to a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceEdit {
    pub service: ObjectName,
    pub annotations: BTreeMap<String, String>,
    /// The value to set in `spec.loadBalancerIP`. `None` leaves the field unchanged.
    pub load_balancer_ip: Option<IpAddr>,
}

/// A Service whose IPs would change as a result of the migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AddressChange {
    pub service: String,
    pub now: Vec<IpAddr>,
    pub then: Vec<IpAddr>,
    pub why: Vec<String>,
}

impl Provider {
    /// Returns the queries for this load balancer's configuration objects, which are read in addition to Services and
    /// Nodes.
    #[must_use]
    pub fn queries(self) -> &'static [ObjectQuery] {
        match self {
            Self::Cilium => &cilium::QUERIES,
            Self::Metallb => &metallb::QUERIES,
            Self::KubeVip => &kube_vip::QUERIES,
        }
    }

    /// Whether `objects` include any of this load balancer's configuration. kube-vip can run without a ConfigMap, so a
    /// LoadBalancer Service is enough for it.
    #[must_use]
    pub fn is_configured_in(self, objects: &[Value]) -> bool {
        let mut kinds = self.queries().iter().map(|query| query.kind);
        kinds.any(|kind| !matches!(kind, "Namespace" | "Lease") && of_kind(objects, kind).next().is_some())
            || self == Self::KubeVip
                && of_kind(objects, "Service").any(|service| service["spec"]["type"] == "LoadBalancer")
    }

    /// Returns the load balancer's official product name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cilium => "Cilium",
            Self::Metallb => "MetalLB",
            Self::KubeVip => "kube-vip",
        }
    }

    /// The provider's default `spec.loadBalancerClass` values.
    fn classes(self) -> &'static [&'static str] {
        match self {
            Self::Cilium => &names::CILIUM_CLASSES,
            Self::Metallb => &["metallb.io/metallb", "metallb.universe.tf/metallb"],
            Self::KubeVip => &["kube-vip.io/kube-vip-class"],
        }
    }

    /// Whether the Service has a condition, annotation or label that this provider sets.
    fn has_served(self, service: &Service) -> bool {
        let has_annotation = |keys: &[&str]| keys.iter().any(|key| service.annotations.contains_key(*key));
        match self {
            Self::Cilium => {
                service.conditions.iter().any(|condition| condition.kind == "cilium.io/IPAMRequestSatisfied")
            }
            Self::Metallb => {
                has_annotation(&["metallb.io/ip-allocated-from-pool", "metallb.universe.tf/ip-allocated-from-pool"])
            }
            Self::KubeVip => {
                has_annotation(&["kube-vip.io/vipHost"])
                    || service.labels.get("implementation").is_some_and(|value| value == "kube-vip")
            }
        }
    }
}

/// Plans the migration from `provider`, whose configuration is in `objects`. `state` holds the cluster's Services and
/// Nodes, if they are available.
#[must_use]
pub fn migrate(provider: Provider, objects: &[Value], state: &ClusterState) -> Migration {
    let settings = settings(provider, state);
    let mut migration = match provider {
        Provider::Cilium => cilium::convert(objects),
        Provider::Metallb => metallb::convert(objects),
        Provider::KubeVip => kube_vip::convert(objects, state),
    };
    in_use::add_pool(provider, &mut migration, state, &settings);
    migration.edits.extend(sharing::edits(state, &settings));
    let after_gateways =
        if provider == Provider::Cilium { gateways::pin(&mut migration, objects, state, &settings) } else { None };
    let migrated = migrated_state(provider, &migration, state);
    migration.notes.extend(foreign_settings::notes(&migrated, &settings));
    migration.notes.extend(migrated.policies.is_empty().then(no_policy_note));
    migration.notes.push(dsr_note());
    migration.address_changes = address_changes(&migrated, state, &settings);
    migration.steps = steps(provider, &migration, &settings, objects, after_gateways);
    migration
}

/// Returns the note for a migration after which no L2AnnouncementPolicy exists.
fn no_policy_note() -> Note {
    let text = "none was generated, and without any policy announcer answers ARP and NDP for EVERY load balancer IP, \
         including those that are now only advertised over BGP or not announced at all. To keep IPs off the LAN, \
         first create a policy whose `pools` or `serviceSelector` excludes them";
    Note::new("L2AnnouncementPolicy", text)
}

/// Returns the note on the setups that break in `dsr` mode. The cluster's objects do not show whether one is in use.
fn dsr_note() -> Note {
    let text = format!(
        "announcer forwards their traffic itself by default, so pods see the client's source IP, and node firewall \
         rules that match a load balancer IP no longer apply. Requests fail if the nodes run firewalld, or if the pods \
         reply through a Multus interface or a VPN sidecar. To keep the forwarding by kube-proxy or Cilium, first \
         annotate the affected Services with {}=passthrough, or set ANNOUNCER_FORWARDING=passthrough for all Services",
        names::FORWARDING_ANNOTATION
    );
    Note::new("Services in dsr mode", text)
}

impl Migration {
    /// The objects to apply, without fields that have their default values.
    ///
    /// # Errors
    /// Fails if an object cannot be serialized, which is not expected for plain data.
    pub fn objects(&self) -> serde_json::Result<Vec<Value>> {
        let pools = self.pools.iter().map(without_defaults);
        pools.chain(self.policies.iter().map(without_defaults)).chain(self.bgp.iter().cloned().map(Ok)).collect()
    }
}

fn without_defaults<K: Resource<DynamicType = ()> + Serialize + DeserializeOwned>(
    object: &K,
) -> serde_json::Result<Value> {
    let (version, kind) = (K::api_version(&()), K::kind(&()));
    let default: K = serde_json::from_value(json!({"apiVersion": version, "kind": kind, "metadata": {}, "spec": {}}))?;
    let (default, mut object) = (serde_json::to_value(default)?, serde_json::to_value(object)?);
    if let Some(spec) = object["spec"].as_object_mut() {
        spec.retain(|key, value| default["spec"].get(key) != Some(value));
    }
    Ok(object)
}

/// Returns the IPAM settings that announcer needs to take over the provider's Services.
fn settings(provider: Provider, state: &ClusterState) -> IpamSettings {
    let load_balancers = state.services.values().filter(|service| service.load_balancer);
    let mut classes: Vec<String> = load_balancers
        .filter_map(|service| Some((service.class.clone()?, provider.has_served(service))))
        .filter(|(class, has_served)| {
            class != names::CLASS && (*has_served || provider.classes().contains(&class.as_str()))
        })
        .map(|(class, _)| class)
        .collect();
    classes.sort_unstable();
    classes.dedup();
    let unix_time = jiff::Timestamp::now().as_second();
    IpamSettings { classless: Classless::Yes, classes, conflict_detection: false, unix_time }
}

/// Returns the Services that announcer would manage with these settings.
fn served<'a>(state: &'a ClusterState, settings: &IpamSettings) -> impl Iterator<Item = (&'a ObjectName, &'a Service)> {
    let is_served = |class: &Option<String>| class.as_ref().is_none_or(|class| settings.classes.contains(class));
    state.services.iter().filter(move |(_, service)| service.load_balancer && is_served(&service.class))
}

/// Returns the cluster state with the converted objects and the edits of Services applied.
fn migrated_state(provider: Provider, migration: &Migration, state: &ClusterState) -> ClusterState {
    let mut migrated = state.clone();
    if provider == Provider::Cilium {
        // If the agents read Cilium's objects at present, the new ones replace them.
        migrated.pools.retain(|name, _| names::cilium_name(name).is_none());
        migrated.policies.retain(|name, _| names::cilium_name(name).is_none());
    }
    migrated.pools.extend(migration.pools.iter().map(|pool| (pool.name_any(), Pool::from(pool))));
    migrated.policies.extend(migration.policies.iter().map(|policy| (policy.name_any(), Policy::from(policy))));
    for edit in &migration.edits {
        let Some(service) = migrated.services.get_mut(&edit.service) else { continue };
        service.annotations.extend(edit.annotations.clone());
        service.load_balancer_ip = edit.load_balancer_ip.map(|ip| ip.to_string()).or(service.load_balancer_ip.take());
    }
    migrated
}

/// Previews the allocator's assignments after the migration. Returns the Services that would not keep their addresses.
fn address_changes(migrated: &ClusterState, state: &ClusterState, settings: &IpamSettings) -> Vec<AddressChange> {
    let preview = Preview::new(migrated, settings);
    let address_change = |(name, service): (&ObjectName, &Service)| {
        let mut now: Vec<IpAddr> = service.ingress.iter().map(|ingress| ingress.ip).collect();
        now.sort_unstable();
        now.dedup();
        let service_preview = preview.services.get(name).cloned().unwrap_or_default();
        let keeps = now.iter().all(|ip| service_preview.addresses.contains(ip));
        let then = service_preview.addresses.into_iter().collect();
        (!keeps).then(|| AddressChange { service: name.to_string(), now, then, why: service_preview.events })
    };
    served(state, settings).filter_map(address_change).collect()
}

fn steps(
    provider: Provider,
    migration: &Migration,
    settings: &IpamSettings,
    objects: &[Value],
    after_gateways: Option<Step>,
) -> Vec<Step> {
    let mut env = vec!["ANNOUNCER_CLASSLESS=yes".to_owned()];
    if !settings.classes.is_empty() {
        env.push(format!("ANNOUNCER_CLASSES={}", settings.classes.join(",")));
    }
    let has_sessions = !migration.bgp.is_empty();
    let apply = if after_gateways.is_some() {
        format!("kubectl apply -f FILE -l '{}'", gateways::FIRST)
    } else if has_sessions {
        format!("kubectl apply -f FILE -l '{}'", bgp::NOT_LAST)
    } else {
        "kubectl apply -f FILE".to_owned()
    };
    let bypass = Step::new(
        "If you reach the API server through a LoadBalancer Service, point your kubeconfig at a control plane node \
         first. Switch back only after you have verified that announcer serves that Service. Check that this command \
         succeeds:",
        &["kubectl get nodes"],
    );
    let mut steps = vec![
        bypass,
        Step::new(
            "Install the CRDs and apply these objects (the old load balancer still handles the Services):",
            &["kubectl apply -k deploy/crds", &apply],
        ),
    ];
    steps.extend(match provider {
        Provider::Cilium => cilium::stop(),
        Provider::Metallb => metallb::stop(objects),
        Provider::KubeVip => kube_vip::stop(),
    });
    if !migration.edits.is_empty() {
        let commands = migration.edits.iter().flat_map(ServiceEdit::commands).collect();
        steps.push(Step { text: "Update these Services so that they keep their IPs:".to_owned(), commands });
    }
    steps.push(Step {
        text: format!(
            "Install announcer with {} in the environment of its DaemonSet, or update the environment of an \
             existing installation. announcer takes over the Services and keeps their current IPs.{}",
            env.join(" and "),
            if settings.classes.is_empty() {
                ""
            } else {
                " A Service's loadBalancerClass is immutable, so keep ANNOUNCER_CLASSES set as long as any \
                 Service uses a listed class."
            }
        ),
        commands: vec![
            format!("kubectl -n announcer-system set env ds/announcer {}", env.join(" ")),
            "kubectl -n announcer-system rollout status ds/announcer".to_owned(),
            "kubectl get services -A   # the IPs must be unchanged".to_owned(),
        ],
    });
    steps.extend(after_gateways);
    steps.extend(has_sessions.then(|| bgp::apply_sessions(provider)));
    steps.push(Step::new(
        "If you reach the API server through a LoadBalancer Service, check its IP before you continue. The first \
         command must list the IP, and the second must report no problem with it, except for BGP sessions that are \
         waiting for the old speaker to stop:",
        &["kubectl announcer vips", "kubectl announcer status"],
    ));
    if !bgp::is_replaced(objects, &migration.bgp) {
        steps.push(bgp::keep_old_speaker(provider));
        return steps;
    }
    steps.push(match provider {
        Provider::Cilium => cilium::remove(),
        Provider::Metallb => metallb::remove(),
        Provider::KubeVip => kube_vip::remove(),
    });
    steps.extend((has_sessions && provider == Provider::Cilium).then(bgp::disable_cilium));
    steps
}

impl Step {
    fn new(text: &str, commands: &[&str]) -> Self {
        Self { text: text.to_owned(), commands: commands.iter().map(|command| (*command).to_owned()).collect() }
    }
}

impl Note {
    fn new(about: impl Into<String>, text: impl Into<String>) -> Self {
        Self { about: about.into(), text: text.into() }
    }

    /// Creates a migration note that identifies `object` by kind, namespace and name.
    fn on(object: &Value, text: impl Into<String>) -> Self {
        let field = |name: &str| object["metadata"][name].as_str().unwrap_or_default();
        let kind = object["kind"].as_str().unwrap_or_default();
        let slash = if field("namespace").is_empty() { "" } else { "/" };
        Self::new(format!("{kind} {}{slash}{}", field("namespace"), field("name")), text)
    }
}

impl ServiceEdit {
    /// Returns the kubectl commands that apply this edit.
    #[must_use]
    pub fn commands(&self) -> Vec<String> {
        let ObjectName { namespace, name } = &self.service;
        let mut commands = Vec::new();
        if !self.annotations.is_empty() {
            let pairs: Vec<String> = self.annotations.iter().map(|(key, value)| format!("'{key}={value}'")).collect();
            commands.push(format!("kubectl -n {namespace} annotate --overwrite service {name} {}", pairs.join(" ")));
        }
        if let Some(ip) = self.load_balancer_ip {
            let patch = format!(r#"{{"spec":{{"loadBalancerIP":"{ip}"}}}}"#);
            commands.push(format!("kubectl -n {namespace} patch service {name} --type merge -p '{patch}'"));
        }
        commands
    }
}

/// A pool with the default value in every field.
fn default_pool() -> LoadBalancerIPPoolSpec {
    serde_json::from_value(json!({})).unwrap_or_default()
}

/// Formats a truncated list of names, such as `Service a/b, c/d and 7 more`.
fn abbreviated_list(kind: &str, names: Vec<String>) -> String {
    const SHOWN: usize = 5;
    let shown = names.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ");
    let more = if names.len() > SHOWN { format!(" and {} more", names.len() - SHOWN) } else { String::new() };
    format!("{kind} {shown}{more}")
}

fn of_kind<'a>(objects: &'a [Value], kind: &'a str) -> impl Iterator<Item = &'a Value> {
    objects.iter().filter(move |object| object["kind"] == kind)
}

fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}
