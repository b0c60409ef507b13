use std::{fs, path::PathBuf};

use anyhow::Context;
use serde_json::json;

use super::{Binaries, ControlPlane, flannel};
use crate::support::lab::{Lab, Node, Process};

/// The netfilter backend used to install rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rules {
    Iptables,
    Nftables,
}

impl Rules {
    /// The value of kube-proxy's `mode` setting.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Iptables => "iptables",
            Self::Nftables => "nftables",
        }
    }
}

/// kube-proxy on one node. Its rules remain after it exits.
#[derive(Debug)]
pub struct KubeProxy {
    process: Process,
}

impl KubeProxy {
    /// Returns the path of the kube-proxy binary, if `cargo xtask` has built it.
    #[must_use]
    pub fn program() -> Option<PathBuf> {
        Binaries::other("kube-proxy")
    }

    /// Starts kube-proxy as its DaemonSet would, but without changing the host's conntrack limits.
    pub fn start(lab: &Lab, control: &ControlPlane, node: &Node, rules: Rules) -> anyhow::Result<Self> {
        let program = Self::program().context("kube-proxy is not installed")?;
        let config = json!({
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "mode": rules.name(),
            "clientConnection": {"kubeconfig": control.kubeconfig},
            "hostnameOverride": node.name,
            "clusterCIDR": flannel::POD_CIDRS.join(","),
            "detectLocalMode": "ClusterCIDR",
            "conntrack": {"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
            // Sync rules promptly instead of after the default of one second.
            "iptables": {"minSyncPeriod": "100ms"},
            "nftables": {"minSyncPeriod": "100ms"},
        });
        let path = lab.run.directory().join(format!("kube-proxy-{}.json", node.name));
        fs::write(&path, config.to_string()).with_context(|| path.display().to_string())?;
        let mut command = node.namespace.command(program);
        command.arg("--config").arg(path);
        Ok(Self { process: Process::start(lab.run, &format!("kube-proxy-{}", node.name), command)? })
    }

    /// Returns the complete kube-proxy log.
    #[must_use]
    pub fn log(&self) -> String {
        self.process.log()
    }
}
