//! Decides what to build and install, from the options and the state of the cluster. Performs no I/O.

use std::fmt;
use std::path::PathBuf;

use clap::ValueEnum;
use serde_json::{Value, json};

use super::error::Error;
use super::{NAMESPACE, Options};
use crate::image::{Builder, Platform};

/// A kustomize component in deploy/components.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Component {
    /// Reach the API server through KubePrism
    Talos,
    /// Leave Services without a loadBalancerClass to Cilium
    CiliumCoexistence,
    /// Read Cilium's IP pools, L2 announcement policies and BGP resources
    CiliumObjects,
    /// Expose the metrics port
    Metrics,
    /// Add resources for the Prometheus Operator
    PrometheusOperator,
    /// Add the dashboard for the Grafana operator; use it with prometheus-operator
    GrafanaOperator,
}

/// A Linux node, as described by its `status.nodeInfo`.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) architecture: String,
    pub(super) os_image: String,
}

/// The state of the target cluster.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) context: String,
    /// URL of the API server.
    pub(super) server: String,
    pub(super) nodes: Vec<Node>,
    /// The `data` of ConfigMap `cilium-config`, or `None` if Cilium is not installed.
    pub(super) cilium_config: Option<Value>,
    /// The `spec` of each CiliumLoadBalancerIPPool.
    pub(super) cilium_pools: Vec<Value>,
    /// Whether the announcer DaemonSet already exists.
    pub(super) is_installed: bool,
    /// Names of the Secrets in announcer's namespace.
    pub(super) secrets: Vec<String>,
}

/// What `cargo xtask deploy` does with the rendered manifests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Install,
    Upgrade,
    Print,
}

/// The origin of the image to push.
#[derive(Debug)]
pub(super) enum Source {
    Archive(PathBuf),
    Build(Builder),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Archive(archive) => write!(f, "Archive:      {}", archive.display()),
            Self::Build(builder) => write!(f, "Builder:      {}", name(builder)),
        }
    }
}

/// The deployment that the user is prompted to confirm.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    options: &'a Options,
    facts: Option<&'a Facts>,
    pub(super) action: Action,
    /// The platforms to build for. Empty if an existing archive is pushed.
    pub(super) platforms: Vec<Platform>,
    components: Vec<Component>,
}

/// Returns whether the command needs cluster access. `--print` works offline if the components and platforms (or an
/// archive) are given explicitly.
pub(super) fn needs_cluster(options: &Options) -> bool {
    !options.print || options.components.is_none() || (options.platform.is_empty() && options.archive.is_none())
}

impl<'a> Plan<'a> {
    /// Creates the plan. `facts` may be `None` only if [`needs_cluster`] is false.
    ///
    /// # Errors
    /// Fails if the nodes' platforms are unknown or unsupported, or the pull Secret does not exist.
    pub(super) fn new(options: &'a Options, facts: Option<&'a Facts>) -> Result<Self, Error> {
        let action = match facts {
            Some(facts) if !options.print && facts.is_installed => Action::Upgrade,
            Some(_) if !options.print => Action::Install,
            _ => Action::Print,
        };
        if let (Some(facts), Some(name)) = (facts, &options.pull_secret)
            && action != Action::Print
            && !facts.secrets.contains(name)
        {
            return Err(Error::MissingPullSecret { context: facts.context.clone(), name: name.clone() });
        }
        let platforms = match facts {
            Some(facts) if options.platform.is_empty() && options.archive.is_none() => platforms(facts)?,
            _ => options.platform.clone(),
        };
        let components = options.components.clone().or_else(|| facts.map(components)).unwrap_or_default();
        Ok(Self { options, facts, action, platforms, components })
    }

    /// Returns the kustomization to render. `deploy` is the relative path of the deploy directory.
    ///
    /// The image is pinned by digest. If it had only a tag, a rebuilt image would not trigger a DaemonSet rollout, and
    /// nodes that have cached the tag would not pull it.
    pub(super) fn kustomization(&self, deploy: &str, digest: &str) -> Value {
        let image = &self.options.image;
        let components: Vec<_> = self.components.iter().map(|it| format!("{deploy}/components/{}", name(it))).collect();
        let pull_secret = self.options.pull_secret.iter().map(|name| {
            let patch =
                json!([{"op": "add", "path": "/spec/template/spec/imagePullSecrets", "value": [{"name": name}]}]);
            json!({"target": {"kind": "DaemonSet", "name": "announcer"}, "patch": patch.to_string()})
        });
        json!({
            "resources": [format!("{deploy}/base")],
            "components": components,
            "images": [{"name": "announcer", "newName": image.repository, "newTag": image.tag, "digest": digest}],
            "patches": pull_secret.collect::<Vec<_>>(),
        })
    }
}

impl fmt::Display for Plan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Facts { context, server, nodes, .. }) = self.facts {
            writeln!(f, "Context:      {context} ({server})")?;
            writeln!(f, "Linux nodes:  {}", nodes.len())?;
        }
        if !self.platforms.is_empty() {
            writeln!(f, "Build for:    {}", names(&self.platforms))?;
        }
        writeln!(f, "Push to:      {}", self.options.image)?;
        writeln!(f, "Pull secret:  {}", self.options.pull_secret.as_deref().unwrap_or("none"))?;
        writeln!(f, "Components:   {}", names(&self.components))?;
        match self.action {
            Action::Install => writeln!(f, "Action:       install into namespace {NAMESPACE}"),
            Action::Upgrade => writeln!(
                f,
                "Action:       upgrade the installation in {NAMESPACE}; settings from an earlier `kubectl apply` \
                 will be replaced"
            ),
            Action::Print => writeln!(f, "Action:       print the manifests without changing any cluster"),
        }
    }
}

/// Returns the distinct platforms of the nodes, in a fixed order so that the image digest is reproducible.
fn platforms(facts: &Facts) -> Result<Vec<Platform>, Error> {
    let runs = |node: &Node, platform: Platform| node.architecture == platform.architecture();
    if facts.nodes.is_empty() {
        return Err(Error::NoLinuxNodes { context: facts.context.clone() });
    }
    if let Some(node) = facts.nodes.iter().find(|node| !Platform::ALL.into_iter().any(|it| runs(node, it))) {
        let (node, architecture) = (node.name.clone(), node.architecture.clone());
        return Err(Error::UnsupportedArchitecture { node, architecture });
    }
    Ok(Platform::ALL.into_iter().filter(|platform| facts.nodes.iter().any(|node| runs(node, *platform))).collect())
}

/// Selects the components that the cluster needs.
fn components(facts: &Facts) -> Vec<Component> {
    // KubePrism exists only on Talos nodes, and the component applies to the whole DaemonSet.
    let is_talos = !facts.nodes.is_empty() && facts.nodes.iter().all(|node| node.os_image.starts_with("Talos"));
    let has_default_ipam = facts
        .cilium_config
        .as_ref()
        .is_some_and(|config| config["enable-lb-ipam"] != "false" && config["default-lb-service-ipam"] != "none");
    // LB IPAM is enabled by default, but assigns no IP without a pool.
    let cilium_allocates = has_default_ipam && facts.cilium_pools.iter().any(serves_all_services);
    [is_talos.then_some(Component::Talos), cilium_allocates.then_some(Component::CiliumCoexistence)]
        .into_iter()
        .flatten()
        .collect()
}

/// Whether the CiliumLoadBalancerIPPool with this `spec` assigns IPs to Services regardless of their labels.
fn serves_all_services(spec: &Value) -> bool {
    let selector = &spec["serviceSelector"];
    let is_selective = selector["matchLabels"].as_object().is_some_and(|labels| !labels.is_empty())
        || selector["matchExpressions"][0].is_object();
    // `cidrs` is the older name of `blocks`.
    let has_addresses = spec["blocks"][0].is_object() || spec["cidrs"][0].is_object();
    has_addresses && !is_selective && spec["disabled"] != true
}

/// Returns the command-line name of a value. A component's directory has the same name.
fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn names(values: &[impl ValueEnum]) -> String {
    if values.is_empty() { "none".to_owned() } else { values.iter().map(name).collect::<Vec<_>>().join(", ") }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use rstest::rstest;

    use super::Component::{CiliumCoexistence, Talos};
    use super::*;
    use crate::workspace::Workspace;

    const DEBIAN: &str = "Debian GNU/Linux 12 (bookworm)";
    const TALOS: &str = "Talos (v1.11.0)";

    fn options(flags: &str) -> Options {
        #[derive(Parser)]
        struct Cli {
            #[command(flatten)]
            options: Options,
        }
        Cli::parse_from(format!("deploy --image example.org/lb:v1 {flags}").split_whitespace()).options
    }

    /// Returns the description of a test cluster whose nodes have these architectures and OS images.
    fn cluster(nodes: &[(&str, &str)]) -> Facts {
        let node = |(index, (architecture, os_image)): (usize, &(&str, &str))| Node {
            name: format!("n{index}"),
            architecture: (*architecture).to_owned(),
            os_image: (*os_image).to_owned(),
        };
        Facts {
            context: "home".to_owned(),
            server: "https://192.0.2.1:6443".to_owned(),
            nodes: nodes.iter().enumerate().map(node).collect(),
            cilium_config: None,
            cilium_pools: vec![],
            is_installed: false,
            secrets: vec!["pull".to_owned()],
        }
    }

    #[test]
    fn deploy_builds_one_image_per_node_architecture() {
        let mixed = cluster(&[("arm64", DEBIAN), ("amd64", DEBIAN), ("arm64", DEBIAN)]);
        assert_eq!(platforms(&mixed).unwrap(), Platform::ALL);
        assert_eq!(platforms(&cluster(&[("arm64", DEBIAN)])).unwrap(), [Platform::Arm64]);
    }

    #[test]
    fn deploy_rejects_unsupported_architecture_and_cluster_without_nodes() {
        let unsupported = Error::UnsupportedArchitecture { node: "n1".to_owned(), architecture: "riscv64".to_owned() };
        assert_eq!(platforms(&cluster(&[("amd64", DEBIAN), ("riscv64", DEBIAN)])), Err(unsupported));
        assert_eq!(platforms(&cluster(&[])), Err(Error::NoLinuxNodes { context: "home".to_owned() }));
    }

    #[rstest]
    #[case::plain([DEBIAN, DEBIAN], None, &[])]
    #[case::talos([TALOS, TALOS], None, &[Talos])]
    #[case::partly_talos([TALOS, DEBIAN], None, &[])]
    #[case::talos_with_cilium([TALOS, TALOS], Some(json!({})), &[Talos, CiliumCoexistence])]
    #[case::cilium_without_ipam([DEBIAN, DEBIAN], Some(json!({"enable-lb-ipam": "false"})), &[])]
    #[case::cilium_needs_class([DEBIAN, DEBIAN], Some(json!({"default-lb-service-ipam": "none"})), &[])]
    fn deploy_selects_kustomize_components_for_talos_and_cilium(
        #[case] os: [&str; 2],
        #[case] cilium_config: Option<Value>,
        #[case] expected: &[Component],
    ) {
        let cilium_pools = vec![json!({"blocks": [{"cidr": "10.0.0.0/24"}], "serviceSelector": {}})];
        assert_eq!(
            components(&Facts { cilium_config, cilium_pools, ..cluster(&os.map(|os| ("amd64", os))) }),
            expected
        );
    }

    #[rstest]
    #[case::no_pool(vec![])]
    #[case::empty(vec![json!({"blocks": []})])]
    #[case::disabled(vec![json!({"blocks": [{"cidr": "10.0.0.0/24"}], "disabled": true})])]
    #[case::selective(vec![json!({"blocks": [{"cidr": "10.0.0.0/24"}], "serviceSelector": {"matchLabels": {"a": "b"}}})])]
    fn classless_services_are_not_left_to_cilium_without_usable_pool(#[case] cilium_pools: Vec<Value>) {
        let facts = Facts { cilium_config: Some(json!({})), cilium_pools, ..cluster(&[("amd64", DEBIAN)]) };
        assert_eq!(components(&facts), []);
    }

    #[test]
    fn flags_override_detected_platforms_and_components() {
        let (options, facts) = (options("--platform linux/arm64 --components"), cluster(&[("amd64", TALOS)]));
        let plan = Plan::new(&options, Some(&facts)).unwrap();
        assert_eq!((plan.platforms, plan.components), (vec![Platform::Arm64], vec![]));
    }

    #[rstest]
    #[case("--platform linux/amd64 --components talos", true)]
    #[case("--print --platform linux/amd64", true)]
    #[case("--print --components talos", true)]
    #[case("--print --platform linux/amd64 --components talos", false)]
    fn printing_manifests_works_offline_if_platform_and_components_are_given(
        #[case] flags: &str,
        #[case] expected: bool,
    ) {
        assert_eq!(needs_cluster(&options(flags)), expected);
    }

    #[rstest]
    #[case("--pull-secret pull", false, Ok(Action::Install))]
    #[case("", true, Ok(Action::Upgrade))]
    #[case("--print --pull-secret other", true, Ok(Action::Print))]
    #[case("--pull-secret other", false, Err(Error::MissingPullSecret { context: "home".into(), name: "other".into() }))]
    fn deploy_chooses_install_or_upgrade_and_requires_pull_secret_to_exist(
        #[case] flags: &str,
        #[case] is_installed: bool,
        #[case] expected: Result<Action, Error>,
    ) {
        let facts = Facts { is_installed, ..cluster(&[("amd64", DEBIAN)]) };
        assert_eq!(Plan::new(&options(flags), Some(&facts)).map(|plan| plan.action), expected);
    }

    #[test]
    fn plan_summary_lists_context_server_image_and_components() {
        let summary = Plan::new(&options(""), Some(&cluster(&[("arm64", TALOS)]))).unwrap().to_string();
        for fact in ["home", "https://192.0.2.1:6443", "example.org/lb:v1", "linux/arm64", "talos"] {
            assert!(summary.contains(fact), "{fact} is missing from {summary}");
        }
    }

    #[test]
    fn kustomization_pins_digest_and_adds_pull_secret() {
        let options = options("--print --pull-secret pull --components talos");
        let kustomization = Plan::new(&options, None).unwrap().kustomization("../deploy", "sha256:abc");
        assert_eq!(kustomization["components"], json!(["../deploy/components/talos"]));
        assert_eq!(kustomization["images"][0]["digest"], "sha256:abc");
        assert!(kustomization["patches"][0]["patch"].as_str().unwrap().contains(r#"[{"name":"pull"}]"#));
    }

    #[test]
    fn component_names_match_directories() {
        let entries = std::fs::read_dir(Workspace::find().root().join("deploy/components")).unwrap();
        let mut directories: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        let mut offered: Vec<_> = Component::value_variants().iter().map(name).collect();
        directories.sort();
        offered.sort();
        assert_eq!(offered, directories);
    }
}
