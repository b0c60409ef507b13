//! Runs containerd and a kubelet in a node's network namespace, with a private mount namespace.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail};
use serde_json::{Value, json};

use crate::support::{
    kube::{Binaries, ControlPlane},
    lab::{Lab, Namespace, Node, Process, RunId, cgroups},
    wait::wait_until,
};

/// Path of the containerd socket. The path is the same on all nodes, because each node has a private /run.
const SOCKET: &str = "/run/containerd/containerd.sock";
/// Name of the kubelet configuration file in a node's directory.
const KUBELET_SETTINGS: &str = "kubelet.json";
/// The image that is used for the pod sandboxes and for all containers except announcer's.
pub(super) const GUEST: &str = "announcer-guest";

/// One node's containerd and kubelet.
#[derive(Debug)]
pub(super) struct Machine {
    kubelet: Process,
    containerd: Process,
    directory: PathBuf,
}

/// Returns the path of a binary that only this suite needs.
pub(super) fn program(name: &str) -> anyhow::Result<PathBuf> {
    Binaries::other(name).with_context(|| format!("{name} not found; `cargo xtask test kubelets` installs it"))
}

/// Checks that the binaries and images that this suite needs are present.
pub(super) fn programs() -> anyhow::Result<()> {
    for name in ["containerd", "ctr", "kubelet", "kube-controller-manager", "kube-scheduler", "kube-proxy"] {
        program(name)?;
    }
    [GUEST, "announcer"].into_iter().try_for_each(|name| image(name).map(drop))
}

/// Returns the path of an image archive that was built for this suite.
pub(super) fn image(name: &str) -> anyhow::Result<PathBuf> {
    let built = std::env::var_os("ANNOUNCER_IMAGES").map(PathBuf::from);
    let built = built.or_else(|| Some(std::env::current_exe().ok()?.parent()?.to_owned()));
    let path = built.unwrap_or_default().join(format!("{name}-image.tar"));
    if !path.is_file() {
        bail!("{} not found; `cargo xtask test kubelets` builds it", path.display());
    }
    Ok(path)
}

/// Returns the image reference to use in manifests.
pub(super) fn reference(name: &str) -> String {
    format!("{name}:{}", env!("CARGO_PKG_VERSION"))
}

impl Machine {
    /// Starts containerd, imports the images and starts the kubelet. Does not wait for the node to become Ready.
    pub(super) fn start(lab: &Lab, control: &ControlPlane, node: &Node) -> anyhow::Result<Self> {
        let name = &node.name;
        let directory = lab.run.directory().join(format!("machine-{name}"));
        for part in ["lib", "log", "run", "cni", "plugins"] {
            fs::create_dir_all(directory.join(part)).with_context(|| directory.display().to_string())?;
        }
        let write = |file: &str, text: String| {
            let path = directory.join(file);
            fs::write(&path, text).with_context(|| path.display().to_string()).map(|()| path)
        };
        write("cni/10-lab.conflist", pod_network(node.number).to_string())?;
        let containerd_settings = write("containerd.toml", containerd_settings(&directory)?)?;
        let cgroup = cgroups::create(lab.run, name).context("cannot create the cgroup")?;
        write(KUBELET_SETTINGS, kubelet_settings(&directory, &cgroup).to_string())?;

        let mut command = node.namespace.command("unshare");
        command.args(["--mount", "sh"]);
        command.arg(write("machine.sh", include_str!("machine.sh").to_owned())?);
        command.args([&directory, &lab.run.directory(), &lab.bpffs(node)]);
        command.arg(program("containerd")?).arg("--config").arg(containerd_settings);
        let mut containerd = Process::start(lab.run, &format!("containerd-{name}"), command)?;
        wait_until("containerd responds", Duration::from_secs(30), || {
            if let Some(status) = containerd.ended()? {
                bail!("containerd exited ({status}): {}", containerd.log_end(5));
            }
            ctr(&node.namespace, &directory, &["version"]).map(Some)
        })?;
        for image in [image(GUEST)?, image("announcer")?] {
            ctr(&node.namespace, &directory, &["--namespace=k8s.io", "image", "import", &image.display().to_string()])?;
        }

        let kubelet = start_kubelet(lab, control, node, (&directory, &containerd), true)?;
        Ok(Self { kubelet, containerd, directory })
    }

    /// Restarts the kubelet. If `with_node_ip` is false, `--node-ip` is omitted and the kubelet detects the node's IP
    /// itself.
    pub(super) fn restart_kubelet(
        &mut self,
        lab: &Lab,
        control: &ControlPlane,
        node: &Node,
        with_node_ip: bool,
    ) -> anyhow::Result<()> {
        self.kubelet.kill();
        self.kubelet = start_kubelet(lab, control, node, (&self.directory, &self.containerd), with_node_ip)?;
        Ok(())
    }

    /// Returns the last lines of the kubelet and containerd logs.
    pub(super) fn log_tails(&self) -> String {
        format!("kubelet:\n{}\ncontainerd:\n{}", self.kubelet.log_end(8), self.containerd.log_end(4))
    }

    /// Returns the host path of a file in this node's private directory.
    pub(super) fn path(&self, file: &str) -> PathBuf {
        self.directory.join(file)
    }
}

fn start_kubelet(
    lab: &Lab,
    control: &ControlPlane,
    node: &Node,
    (directory, containerd): (&Path, &Process),
    with_node_ip: bool,
) -> anyhow::Result<Process> {
    let mut command = node.namespace.command("nsenter");
    command.arg(format!("--mount=/proc/{}/ns/mnt", containerd.id())).arg(program("kubelet")?);
    command.arg("--config").arg(directory.join(KUBELET_SETTINGS));
    command.arg("--kubeconfig").arg(control.kubeconfig_as(&format!("system:node:{}", node.name))?);
    command.arg(format!("--hostname-override={}", node.name));
    if with_node_ip {
        command.arg(format!("--node-ip={}", node.address));
    }
    Process::start(lab.run, &format!("kubelet-{}", node.name), command)
}

/// Copies the agents' container logs to the run directory, where the runner collects them.
pub(super) fn gather_agents_logs(run: RunId) {
    let below = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    for machine in below(&run.directory()).filter(|path| name(path).starts_with("machine-")) {
        for pod in below(&machine.join("log/pods")).filter(|path| name(path).starts_with("announcer-system_")) {
            for log in below(&pod).flat_map(|container| below(&container)) {
                let pod = name(&pod);
                let pod = pod.split('_').nth(1).unwrap_or_default();
                let to = format!("agent-{}-{pod}-{}", name(&machine).trim_start_matches("machine-"), name(&log));
                let _ = fs::copy(&log, run.directory().join(to));
            }
        }
    }
}

/// Runs `ctr` against a node's containerd.
fn ctr(namespace: &Namespace, directory: &Path, arguments: &[&str]) -> anyhow::Result<()> {
    let socket = directory.join(SOCKET.trim_start_matches('/'));
    let output = namespace.command(program("ctr")?).arg("--address").arg(socket).args(arguments).output()?;
    if !output.status.success() {
        bail!("ctr {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

fn containerd_settings(directory: &Path) -> anyhow::Result<String> {
    let plugins = program("containerd")?.with_file_name("../containerd/usr/lib/cni");
    Ok(format!(
        r#"version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "docker.io/library/{}"
  # Inside a container, containerd cannot lower the OOM score below its own.
  restrict_oom_score_adj = true
  # containerd would load its profile into the host's kernel, and leave it there. The suite `vm` tests such a profile.
  disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "{}"
  conf_dir = "{}"
"#,
        reference(GUEST),
        plugins.display(),
        directory.join("cni").display(),
    ))
}

/// Returns a CNI configuration with native routing, in which pod IPs are reachable from the whole LAN.
fn pod_network(node: u8) -> Value {
    json!({
        "cniVersion": "0.4.0",
        "name": "lab",
        "plugins": [{
            "type": "ptp",
            "ipam": {
                "type": "host-local",
                "ranges": [[{"subnet": format!("10.244.{node}.0/24")}]],
                "routes": [{"dst": "0.0.0.0/0"}],
            },
        }],
    })
}

fn kubelet_settings(directory: &Path, cgroup: &str) -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": true}, "webhook": {"enabled": false}},
        "authorization": {"mode": "AlwaysAllow"},
        "containerRuntimeEndpoint": format!("unix://{SOCKET}"),
        "volumePluginDir": directory.join("plugins"),
        "resolvConf": "",
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": cgroup,
        "enforceNodeAllocatable": [],
        "failCgroupV1": false,
        "failSwapOn": false,
        "makeIPTablesUtilChains": false,
        // Disable eviction and image GC: the host's disk usage is unrelated to the test, and images cannot be pulled
        // again.
        "localStorageCapacityIsolation": false,
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"memory.available": "0%", "nodefs.available": "0%", "imagefs.available": "0%",
            "nodefs.inodesFree": "0%", "imagefs.inodesFree": "0%"},
    })
}
