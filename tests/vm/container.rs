//! Derives a container spec from the project's manifests, so that a VM can start it without a container runtime.

use std::{fs, path::PathBuf};

use anyhow::{Context, bail, ensure};
use k8s_openapi::api::{
    apps::v1::DaemonSet,
    core::v1::{EnvVar, Volume},
};
use serde::{Deserialize, Serialize};

use super::nodes::Nodes;
use crate::support::{
    cluster::{SYSTEM, agent::peer_key},
    lab::API_SERVER,
};

/// The directory on the node that contains all pod volumes except hostPath volumes.
const VOLUMES: &str = "/var/lib/kubelet/volumes";
/// Mount path of the ServiceAccount token volume, which the API server adds to every pod.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Name of the AppArmor profile that confines the container, if it has one.
pub(super) const PROFILE: &str = "container";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Container {
    pub(super) arguments: Vec<String>,
    pub(super) environment: Vec<(String, String)>,
    /// The container's capabilities, without the `CAP_` prefix.
    pub(super) capabilities: Vec<String>,
    pub(super) mounts: Vec<Mount>,
    /// Source text of the container's AppArmor profile.
    pub(super) profile: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mount {
    pub(super) source: PathBuf,
    /// Whether to create the source directory if it is missing (`DirectoryOrCreate`).
    pub(super) is_made: bool,
    pub(super) target: PathBuf,
    pub(super) read_only: bool,
}

impl Container {
    /// Applies a kustomization from deploy/ and returns the container of DaemonSet `set` for `node`.
    pub(super) fn deployed(nodes: &Nodes, node: &str, kustomization: &str, set: &str) -> anyhow::Result<Self> {
        let control = &nodes.cluster.control;
        let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(kustomization);
        control.kubectl_checked(&["apply", "--server-side", "-k", &directory.display().to_string()])?;
        let set = control.kubectl_checked(&["get", "--namespace", SYSTEM, "daemonset", set, "-o", "json"])?;
        Self::of(serde_json::from_str(&set).context("reading the DaemonSet")?, node)
    }

    /// Extracts the single container of a DaemonSet's pod on `node`.
    ///
    /// # Errors
    /// Fails if the manifest needs more privileges than documented for Talos, or uses a feature that is not supported
    /// here.
    fn of(set: DaemonSet, node: &str) -> anyhow::Result<Self> {
        let namespace = set.metadata.namespace.unwrap_or_default();
        let pod = set.spec.and_then(|spec| spec.template.spec).context("the DaemonSet has no pod spec")?;
        ensure!(pod.host_network == Some(true), "the pod does not use hostNetwork");
        let [container] =
            <[_; 1]>::try_from(pod.containers).map_err(|all| anyhow::anyhow!("{} containers", all.len()))?;
        let security = container.security_context.context("no securityContext")?;
        let capabilities = security.capabilities.unwrap_or_default();
        ensure!(capabilities.drop == Some(vec!["ALL".to_owned()]), "not all capabilities are dropped");
        ensure!(security.privileged != Some(true), "the container is privileged");
        ensure!(security.allow_privilege_escalation == Some(false), "the container may gain privileges");
        ensure!(security.read_only_root_filesystem == Some(true), "the container may write its root file system");
        ensure!(security.run_as_user == Some(0), "the container does not run as root");
        let selinux = security.se_linux_options.and_then(|options| options.type_);
        // The test kernels do not enforce SELinux. The default container type could not write to host directories.
        ensure!(selinux.as_deref() == Some("spc_t"), "SELinux type {selinux:?}");
        let volumes = pod.volumes.unwrap_or_default();
        let mut mounts =
            vec![Mount { source: volume("account"), is_made: false, target: ACCOUNT.into(), read_only: true }];
        for mount in container.volume_mounts.unwrap_or_default() {
            let of_this_name = volumes.iter().find(|volume| volume.name == mount.name);
            let (source, is_made) = source(of_this_name.with_context(|| format!("no volume {}", mount.name))?)?;
            mounts.push(Mount {
                source,
                is_made,
                target: mount.mount_path.into(),
                read_only: mount.read_only.unwrap_or_default(),
            });
        }
        // The kubelet sets these variables in every pod. The manifest may override them.
        let mut environment = vec![
            ("KUBERNETES_SERVICE_HOST".to_owned(), API_SERVER.to_string()),
            ("KUBERNETES_SERVICE_PORT".to_owned(), "6443".to_owned()),
        ];
        for variable in container.env.unwrap_or_default() {
            environment.push(value(variable, node, &namespace)?);
        }
        Ok(Self {
            arguments: container.args.unwrap_or_default(),
            environment,
            capabilities: capabilities.add.unwrap_or_default(),
            mounts,
            profile: None,
        })
    }
}

/// Populates the agent pod's volumes as a kubelet would: the ServiceAccount token and the peer key.
pub(super) fn bring_volumes(nodes: &mut Nodes, node: &str) -> anyhow::Result<()> {
    let control = &nodes.cluster.control;
    let account = volume("account");
    let files = [
        (account.join("token"), control.api.token(SYSTEM, "announcer", Some(node))?),
        (account.join("ca.crt"), fs::read_to_string(control.authority())?),
        (account.join("namespace"), SYSTEM.to_owned()),
        (volume("peers").join("key"), fs::read_to_string(peer_key(&nodes.cluster.lab)?)?),
        // The directory of an optional Secret that does not exist.
        (volume("bgp").join("..data"), String::new()),
    ];
    files.into_iter().try_for_each(|(path, content)| nodes.write(node, &path, &content))
}

/// Returns the directory on the node that backs the pod volume `name`. Not used for hostPath volumes.
fn volume(name: &str) -> PathBuf {
    PathBuf::from(VOLUMES).join(name)
}

/// Returns a volume's host path and whether to create it if missing.
fn source(of: &Volume) -> anyhow::Result<(PathBuf, bool)> {
    match (&of.host_path, &of.secret) {
        (Some(path), None) => Ok((path.path.clone().into(), path.type_.as_deref() == Some("DirectoryOrCreate"))),
        (None, Some(_)) => Ok((volume(&of.name), false)),
        _ => bail!("volume {} is neither a hostPath nor a Secret", of.name),
    }
}

fn value(variable: EnvVar, node: &str, namespace: &str) -> anyhow::Result<(String, String)> {
    let field = variable.value_from.and_then(|from| from.field_ref).map(|field| field.field_path);
    let value = match field.as_deref() {
        None => variable.value.unwrap_or_default(),
        Some("spec.nodeName") => node.to_owned(),
        Some("metadata.namespace") => namespace.to_owned(),
        Some(other) => bail!("{} refers to unsupported field {other}", variable.name),
    };
    Ok((variable.name, value))
}
