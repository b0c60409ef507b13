//! Divides a migration into Git commits.
//!
//! A GitOps controller applies the changes of one commit in any order, so a change never shares a commit with one that
//! it depends on.
//!
//! | Commit | Changes | Allocates IPs | Announces IPs |
//! | --- | --- | --- | --- |
//! | prepare | Adds the objects that have no effect yet, and stops the old allocator | neither | old |
//! | adopt | Sets the agents' settings | announcer | both |
//! | connect | Only with BGP: adds the sessions, which wait for the old speaker | announcer | both |
//! | retire | Stops the old announcements | announcer | announcer |
//! | disable-acceleration | Optional: disables Cilium's XDP acceleration | announcer | announcer |
//!
//! No commit deletes a pool or an advertisement of the old load balancer. Without its pool, the old allocator would
//! release the IPs. Without its advertisement, the old speaker would keep the session but withdraw the routes.
//!
//! The sessions need their own commit. An agent takes over a session whenever the old speaker restarts, so it must
//! already serve the Services. And they must exist before the old speaker stops, which may cut off the API server.

use announcer_core::{ipam::IpamSettings, names};
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    Migration, MigrationStep, Provider, ServiceEdit, acceleration,
    change::{Action, Change},
    cilium, gateways, kube_vip, metallb, of_kind,
    preflight::ServiceReport,
};

/// Changes that are safe to apply, and to revert, in any order.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Commit {
    /// The directory for the commit's files, such as `1-prepare`.
    pub directory: &'static str,
    pub subject: String,
    pub changes: Vec<Change>,
    /// What must be true before the next commit.
    pub verify: MigrationStep,
    /// What reverting the commit does, and what must be true before the previous commit is reverted.
    pub rollback: String,
}

impl Commit {
    /// Returns the number in the directory's name, such as `2b`. It does not depend on which commits are omitted.
    #[must_use]
    pub fn number(&self) -> &'static str {
        self.directory.split('-').next().unwrap_or_default()
    }
}

/// The inputs of [`plan`] that do not come from the conversion.
pub(super) struct Context<'a> {
    pub(super) provider: Provider,
    /// The old load balancer's objects.
    pub(super) objects: &'a [Value],
    pub(super) settings: &'a IpamSettings,
    /// The namespace of announcer's DaemonSet.
    pub(super) namespace: &'a str,
    /// Whether announcer's BGP sessions use another source IP than the old speaker's, so that both can be established.
    pub(super) has_own_source: bool,
    /// Whether Cilium's XDP acceleration is enabled.
    pub(super) is_accelerated: bool,
}

/// Returns the commits in order, up to the first one that a blocker makes unsafe. Every output format derives its
/// objects, files and commands from the result.
pub(super) fn plan(migration: &Migration, context: &Context<'_>) -> Vec<Commit> {
    let (sessions, others): (Vec<Value>, Vec<Value>) =
        migration.objects().into_iter().partition(|object| object["kind"] == "BGPClusterConfig");
    let (deferred, inert) = others.into_iter().partition(gateways::is_deferred);
    let may_retire = migration.retirement_blockers.is_empty();
    let stages = [
        (migration.is_safe(), Some(prepare(migration, context, inert))),
        (migration.is_safe(), Some(adopt(migration, context))),
        // A session from the old speaker's source IP retires that speaker at its next restart.
        (may_retire || context.has_own_source, connect(context, sessions)),
        (may_retire, Some(retire(migration, context, deferred))),
        (may_retire, context.is_accelerated.then(|| acceleration::disable(context.objects))),
    ];
    let safe = stages.into_iter().take_while(|(is_safe, _)| *is_safe);
    let mut commits: Vec<Commit> = safe.filter_map(|(_, commit)| commit).collect();
    for commit in &mut commits {
        commit.changes.iter_mut().for_each(|change| change.place_in(commit.directory));
    }
    commits
}

fn prepare(migration: &Migration, context: &Context<'_>, inert: Vec<Value>) -> Commit {
    let name = context.provider.name();
    let text = "Add announcer's objects. They do not affect the existing Services yet.";
    let mut changes = Vec::from_iter(Change::add("announcer-objects.yaml", text, inert));
    changes.extend(migration.edits.iter().map(ServiceEdit::change));
    changes.extend(match context.provider {
        Provider::Cilium => cilium::stop_allocator(),
        Provider::Metallb => metallb::stop_allocator(context.objects),
        Provider::KubeVip => kube_vip::stop_allocator(context.objects),
    });
    let mut text = format!(
        "Check that every pool is Ready, that the allocator of {name} has stopped, and that the IPs are unchanged. \
         New Services get no IP until the next commit."
    );
    if migration.objects().iter().any(gateways::is_deferred) {
        text += " If Cilium's agents have restarted, the Gateways may have moved: run migrate again, and update the \
                 objects of this commit.";
    }
    if of_kind(&migration.bgp, "BGPPeerConfig").any(|config| config["spec"]["authSecretRef"].is_string()) {
        text += " Check that the Secret announcer-bgp exists.";
    }
    Commit {
        directory: "1-prepare",
        subject: format!("Add announcer's objects and stop the allocator of {name}"),
        changes,
        verify: MigrationStep::new(
            &text,
            &["kubectl get loadbalancerippools.announcer.dev", "kubectl get services -A"],
        ),
        rollback: format!(
            "The allocator of {name} starts and finds the IPs in the Services' status. Then uninstall announcer, and \
             create no LoadBalancer Service until you have."
        ),
    }
}

fn adopt(migration: &Migration, context: &Context<'_>) -> Commit {
    let Context { settings, namespace, .. } = *context;
    let mut commands = vec![format!("kubectl -n {namespace} rollout status ds/announcer")];
    commands.extend(waits(&migration.services));
    commands.push("kubectl announcer status".to_owned());
    let text = "Wait until announcer serves every Service. Open connections break. The status must show no Service as \
                unreachable. An IP that the old load balancer still routes or has on a node is shown as unknown.";
    Commit {
        directory: "2-adopt",
        subject: "Let announcer adopt the Services".to_owned(),
        changes: vec![agent_settings(settings, namespace)],
        verify: MigrationStep { text: text.to_owned(), commands },
        rollback: "The Services keep their IPs, but the rollback resets most of their open connections.".to_owned(),
    }
}

/// Returns the commit that adds the BGP sessions, or `None` if there are none.
fn connect(context: &Context<'_>, sessions: Vec<Value>) -> Option<Commit> {
    let name = context.provider.name();
    let text = format!("Add the BGP sessions. Each agent waits while {name} has a session on its node.");
    Some(Commit {
        directory: "2b-connect",
        subject: "Add announcer's BGP sessions".to_owned(),
        changes: vec![Change::add("announcer-sessions.yaml", &text, sessions)?],
        verify: MigrationStep::new(
            &format!("Check that each session is listed, and is Established or waits for {name}."),
            &["kubectl announcer bgp"],
        ),
        rollback: format!(
            "The agents close their BGP sessions, and the router has no routes until {name} connects again, which \
             needs no further change. Wait for its sessions."
        ),
    })
}

fn retire(migration: &Migration, context: &Context<'_>, deferred: Vec<Value>) -> Commit {
    let name = context.provider.name();
    let mut changes = match context.provider {
        Provider::Cilium => cilium::stop_announcing(context.objects),
        Provider::Metallb => metallb::stop_announcing(context.objects),
        Provider::KubeVip => kube_vip::stop_announcing(context.objects),
    };
    let text = "Add the policies that let Cilium's Gateways fail over to other nodes.";
    changes.extend(Change::add("announcer-policies.yaml", text, deferred));
    let sessions = if migration.bgp.is_empty() {
        ""
    } else {
        " The routes are missing for a few seconds, until the agents have taken over the BGP sessions. They do so even \
         without the API server."
    };
    Commit {
        directory: "3-retire",
        subject: format!("Stop the announcements of {name}"),
        changes,
        verify: MigrationStep::new(
            &format!("Check that announcer alone serves the Services.{sessions}"),
            &["kubectl announcer status --check"],
        ),
        rollback: format!(
            "{name} announces the IPs again, alongside announcer. Wait until its pods are ready and have read their \
             configuration."
        ),
    }
}

/// Returns the change that makes the agents serve the old load balancer's Services.
fn agent_settings(settings: &IpamSettings, namespace: &str) -> Change {
    let mut variables = vec![("ANNOUNCER_CLASSLESS", "yes".to_owned())];
    let mut values = json!({"settings": {"classless": "yes"}});
    if !settings.classes.is_empty() {
        variables.push(("ANNOUNCER_CLASSES", settings.classes.join(",")));
        values["settings"]["classes"] = json!(settings.classes);
    }
    let env: Vec<Value> = variables.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
    let set: Vec<String> = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let unset: Vec<String> = variables.iter().map(|(name, _)| format!("{name}-")).collect();
    let set_env = |words: &[String]| vec![format!("kubectl -n {namespace} set env ds/announcer {}", words.join(" "))];
    let patch = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "announcer", "namespace": namespace},
        "spec": {"template": {"spec": {"containers": [{"name": "announcer", "env": env}]}}},
    });
    let text = format!(
        "Run the agents with {} (use either file, and remove the cilium-coexistence component if you have it).",
        set.join(" and ")
    );
    Change { text, files: vec![], commands: set_env(&set), undo: set_env(&unset) }
        .with_file(Action::Values, "announcer-values.yaml", vec![values])
        .with_file(Action::Patch, "announcer-patch.yaml", vec![patch])
}

/// Returns a `kubectl wait` command for each Service that has an IP. A route is not advertised before the old speaker
/// stops, so only Services that are announced on the LAN can be awaited until they are announced.
fn waits(services: &[ServiceReport]) -> impl Iterator<Item = String> {
    services.iter().filter(|report| !report.ips.is_empty()).filter_map(|report| {
        let (namespace, name) = report.service.split_once('/')?;
        let condition = if report.l2 && !report.bgp { names::CONDITION_ANNOUNCED } else { names::CONDITION_IPAM };
        Some(format!("kubectl -n {namespace} wait service/{name} --for=condition={condition} --timeout=5m"))
    })
}

/// Flattens the commits into the steps for a cluster that is managed with kubectl and Helm.
pub(super) fn steps(commits: &[Commit]) -> Vec<MigrationStep> {
    let step = |change: &Change| MigrationStep { text: change.text.clone(), commands: change.commands.clone() };
    commits.iter().flat_map(|commit| commit.changes.iter().map(step).chain([commit.verify.clone()])).collect()
}
