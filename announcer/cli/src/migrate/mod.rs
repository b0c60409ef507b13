//! Plans the migration from another load balancer: converts its objects, reports what cannot be converted, predicts
//! the effect on each Service, and divides the changes into Git commits.
//!
//! Only [`command`] performs I/O: it reads the objects and prints the result.

mod acceleration;
mod bgp;
mod change;
mod cilium;
pub mod command;
mod commits;
#[cfg(test)]
mod fixtures;
mod foreign_settings;
mod gateways;
mod in_use;
mod input;
mod kube_vip;
mod limits;
mod manifests;
mod metallb;
mod node_groups;
mod peering_policy;
mod pod_cidrs;
mod preflight;
mod retirement;
mod risks;
mod selectors;
mod sharing;
#[cfg(test)]
mod tests;
mod workloads;

use std::{collections::BTreeMap, net::IpAddr};

use announcer_core::{
    health::managed_services,
    ipam::IpamSettings,
    names,
    state::{CiliumXdp, Classless, ClusterState, NamedService, ObjectName, Service},
};
use announcer_kube::crd::{L2AnnouncementPolicy, LoadBalancerIPPool, LoadBalancerIPPoolSpec};
use kube::Resource;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

pub use self::{
    change::{Action, Change, File},
    commits::Commit,
    input::{ObjectQuery, cluster_state},
    preflight::ServiceReport,
    risks::{Risk, RiskKind},
};

/// The load balancer to migrate from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, strum::IntoStaticStr)]
pub enum Provider {
    Cilium,
    #[strum(serialize = "MetalLB")]
    Metallb,
    #[strum(serialize = "kube-vip")]
    KubeVip,
}

/// A migration plan: the converted objects, the differences in behaviour, and the commits for the user to make.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Migration {
    pub pools: Vec<LoadBalancerIPPool>,
    pub policies: Vec<L2AnnouncementPolicy>,
    /// The converted BGPClusterConfigs, BGPPeerConfigs and BGPRouteAdvertisements.
    pub bgp: Vec<Value>,
    /// Changes that the user must make to Services before migrating.
    pub edits: Vec<ServiceEdit>,
    /// Notes on settings that cannot be converted, or can be converted only approximately.
    pub notes: Vec<Note>,
    /// The effect on each Service that announcer takes over.
    pub services: Vec<ServiceReport>,
    /// The Services that may fail in `dsr` mode.
    pub risks: Vec<Risk>,
    /// Reasons, other than `address_changes`, why the migration must not begin.
    pub blockers: Vec<Note>,
    /// Reasons why the old load balancer must keep announcing IPs. If there is one, commits 3 and 4 are omitted, and so
    /// are BGP sessions that would replace those of the old load balancer.
    pub retirement_blockers: Vec<Note>,
    /// The commits that are safe, in order.
    pub commits: Vec<Commit>,
    /// The changes and checks of all commits, as commands.
    pub steps: Vec<MigrationStep>,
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
pub struct MigrationStep {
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
    pub reasons: Vec<String>,
}

impl Provider {
    /// Returns the queries for all objects that a migration from this load balancer needs.
    pub fn queries(self) -> impl Iterator<Item = &'static ObjectQuery> {
        let own: &[ObjectQuery] = match self {
            Self::Cilium => &cilium::QUERIES,
            Self::Metallb => &metallb::QUERIES,
            Self::KubeVip => &kube_vip::QUERIES,
        };
        input::QUERIES.iter().chain(own)
    }

    /// Whether `objects` include any of this load balancer's configuration. kube-vip can run without a ConfigMap, so a
    /// LoadBalancer Service is enough for it.
    #[must_use]
    pub fn is_configured_in(self, objects: &[Value]) -> bool {
        let has_config = || of_kind(objects, "ConfigMap").any(|config| name_of(config) != "cilium-config");
        let has_kind_of = |group: &str| {
            let mut queries = self.queries().filter(|query| query.group == group && query.kind != cilium::NODE);
            queries.any(|query| of_kind(objects, query.kind).next().is_some())
        };
        match self {
            Self::Cilium => has_kind_of(announcer_kube::crd::cilium::GROUP),
            Self::Metallb => has_kind_of(metallb::GROUP) || has_config(),
            Self::KubeVip => {
                has_config() || of_kind(objects, "Service").any(|service| service["spec"]["type"] == "LoadBalancer")
            }
        }
    }

    /// Returns the load balancer's official product name.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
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
            Self::Cilium => service.condition("cilium.io/IPAMRequestSatisfied").is_some(),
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

/// Plans a migration for announcer's default namespace.
#[cfg(test)]
fn migrate(provider: Provider, objects: &[Value], state: &ClusterState) -> Migration {
    migrate_to(names::NAMESPACE, provider, objects, state)
}

/// Plans the migration from `provider`, whose configuration is in `objects`, for agents that run in `namespace`.
/// `state` holds the cluster's Services and Nodes, if they are available.
#[must_use]
pub fn migrate_to(namespace: &str, provider: Provider, objects: &[Value], state: &ClusterState) -> Migration {
    let settings = settings(provider, state);
    let mut migration = match provider {
        Provider::Cilium => cilium::convert(objects),
        Provider::Metallb => metallb::convert(objects),
        Provider::KubeVip => kube_vip::convert(objects, state),
    };
    in_use::add_pool(provider, &mut migration, state, &settings);
    migration.edits.extend(sharing::edits(state, &settings));
    match provider {
        Provider::Cilium => gateways::pin(&mut migration, objects, state),
        Provider::KubeVip => kube_vip::convert_egress(&mut migration, state),
        Provider::Metallb => {}
    }
    retirement::keep_source_interfaces(&mut migration.bgp, state);
    let migrated = migrated_state(&migration, state);
    migration.notes.extend(foreign_settings::notes(&migrated, &settings));
    migration.notes.extend(migrated.objects.policies.is_empty().then(no_policy_note));
    migration.blockers.extend(first_policy_blocker(state, &migrated));
    manifests::check(&mut migration, provider, objects);
    preflight::check(&mut migration, &migrated, &settings, objects);
    risks::check(&mut migration, &migrated, objects);
    migration.retirement_blockers.extend(retirement::blockers(objects, &migrated));
    match provider {
        Provider::Cilium => pod_cidrs::check(&mut migration, &migrated, objects, namespace),
        Provider::KubeVip => kube_vip::check(&mut migration, objects, &migrated),
        Provider::Metallb => {}
    }
    let has_own_source = retirement::has_own_source(objects, &migrated);
    let is_accelerated = state.objects.cilium.xdp == CiliumXdp::Used;
    migration.notes.extend(is_accelerated.then(acceleration::cost));
    let context =
        commits::Context { provider, objects, settings: &settings, namespace, has_own_source, is_accelerated };
    migration.commits = commits::plan(&migration, &context);
    migration.steps = commits::steps(&migration.commits);
    migration
}

/// Returns the note for a migration after which no L2AnnouncementPolicy exists.
fn no_policy_note() -> Note {
    let text = "none was generated, and without any policy announcer answers ARP and NDP for EVERY load balancer IP \
         that is in a node's subnet or is not advertised over BGP. To keep IPs off the LAN, first create a policy \
         whose `pools` or `serviceSelector` excludes them";
    Note::new("L2AnnouncementPolicy", text)
}

/// Returns a blocker if announcer announces Services without a policy, and the converted policies do not select them.
fn first_policy_blocker(state: &ClusterState, migrated: &ClusterState) -> Option<Note> {
    let mut silenced = Vec::new();
    for name in managed_services(state).into_keys() {
        let service = &state.objects.services[name];
        if service.ingress.iter().any(|ingress| !preflight::is_on_lan(migrated, name, service, ingress.ip)) {
            silenced.push(name.to_string());
        }
    }
    let text = "announcer has no L2AnnouncementPolicy yet; create one for these Services before you begin. Once any \
         policy exists, only Services selected by a policy are announced";
    (state.objects.policies.is_empty() && !silenced.is_empty())
        .then(|| Note::new(abbreviated_list("Service", silenced), text))
}

impl Migration {
    /// The objects that the commits add: pools, then policies, then BGP objects.
    #[must_use]
    pub fn added_objects(&self) -> Vec<Value> {
        let files = self.commits.iter().flat_map(|commit| &commit.changes).flat_map(|change| &change.files);
        let added: Vec<&Value> =
            files.filter(|file| file.action == Action::Add).flat_map(|file| &file.documents).collect();
        self.objects().into_iter().filter(|object| added.contains(&object)).collect()
    }

    /// All converted objects, even if they are unsafe to apply, without fields that have their default values.
    fn objects(&self) -> Vec<Value> {
        let pools = self.pools.iter().map(without_defaults);
        pools.chain(self.policies.iter().map(without_defaults)).chain(self.bgp.iter().cloned()).collect()
    }

    /// Whether the migration can begin: every Service keeps its IPs, and the API server stays reachable.
    #[must_use]
    pub fn is_safe(&self) -> bool {
        self.address_changes.is_empty() && self.blockers.is_empty()
    }
}

fn without_defaults<K: Resource<DynamicType = ()> + Serialize + DeserializeOwned>(object: &K) -> Value {
    let empty = json!({"apiVersion": K::api_version(&()), "kind": K::kind(&()), "metadata": {}, "spec": {}});
    let (default, mut object) = (json!(serde_json::from_value::<K>(empty).ok()), json!(object));
    if let Some(spec) = object["spec"].as_object_mut() {
        spec.retain(|key, value| default["spec"].get(key) != Some(value));
    }
    object
}

/// Returns the IPAM settings that announcer needs to take over the provider's Services.
fn settings(provider: Provider, state: &ClusterState) -> IpamSettings {
    let load_balancers = state.objects.services.values().filter(|service| service.load_balancer);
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
fn served<'a>(state: &'a ClusterState, settings: &IpamSettings) -> impl Iterator<Item = NamedService<'a>> {
    let is_served = |class: &Option<String>| class.as_ref().is_none_or(|class| settings.classes.contains(class));
    state.objects.named_services().filter(move |named| named.service.load_balancer && is_served(&named.service.class))
}

/// Returns the cluster state with the converted objects and the edits of Services applied.
fn migrated_state(migration: &Migration, state: &ClusterState) -> ClusterState {
    let mut migrated = state.clone();
    input::add_own_objects(&mut migrated, &migration.objects());
    for edit in &migration.edits {
        let Some(service) = migrated.objects.services.get_mut(&edit.service) else { continue };
        service.annotations.extend(edit.annotations.clone());
        service.load_balancer_ip = edit.load_balancer_ip.map(|ip| ip.to_string()).or(service.load_balancer_ip.take());
    }
    migrated
}

impl MigrationStep {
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
    format!("{kind} {}", crate::table::list_some(&names, SHOWN))
}

fn of_kind<'a>(objects: &'a [Value], kind: &'a str) -> impl Iterator<Item = &'a Value> {
    objects.iter().filter(move |object| object["kind"] == kind)
}

fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}
