//! `services`, `vips` and `bgp`: lists of the whole cluster, which need only read access.

use std::{net::IpAddr, process::ExitCode};

use announcer_cli::{cluster::ClusterAccess, render, style, view_format::Format};
use announcer_core::state::ObjectName;
use announcer_kube::{
    client::ApiServer,
    view::{self, ClusterView, List},
    watch::list::ReadError,
};
use anyhow::ensure;

use crate::target::Target;

/// Reads the cluster, and shows progress if that is slow.
pub(crate) async fn read(api: &ApiServer, access: &ClusterAccess) -> Result<ClusterView, ReadError> {
    style::progress("Reading the cluster state", view::read(api, access.announcer_namespace())).await
}

/// The arguments of `services` and `vips`.
#[derive(Debug, clap::Args)]
#[command(about = None, long_about = None)]
pub(crate) struct Selection {
    /// NAME, svc/NAME, NAMESPACE/NAME or an IP address [default: all, or those in the namespace that -n names]
    #[arg(value_name = "SERVICE")]
    targets: Vec<Target>,
    /// Ignore -n and the context's namespace
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Format,
}

impl Selection {
    pub(crate) async fn services(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let view = self.read(access).await?;
        self.output.print(&List { data: view.data, items: view.services }, render::services)?;
        Ok(ExitCode::SUCCESS)
    }

    pub(crate) async fn vips(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let view = self.read(access).await?;
        self.output.print(&List { data: view.data, items: view.vips }, render::vips)?;
        Ok(ExitCode::SUCCESS)
    }

    /// Reads the cluster, and keeps the selected Services and VIPs.
    async fn read(&self, access: &ClusterAccess) -> anyhow::Result<ClusterView> {
        let api = access.connect().await?;
        let mut view = read(&api, access).await?;
        if self.targets.is_empty() && (self.all_namespaces || access.explicit_namespace().is_none()) {
            return Ok(view);
        }
        let namespace = (!self.all_namespaces).then(|| access.namespace(&api));
        let namespace = namespace.as_deref();
        for target in &self.targets {
            target.find(&view, namespace)?;
        }
        let is_selected = |service: &ObjectName, addresses: &[IpAddr]| match &self.targets[..] {
            [] => namespace == Some(service.namespace.as_str()),
            targets => targets.iter().any(|target| target.matches(service, addresses, namespace)),
        };
        view.services.retain(|service| is_selected(&service.object_name(), &service.addresses));
        if let Some(namespace) = namespace.filter(|_| view.services.is_empty()) {
            eprintln!("Showing only namespace {namespace}; pass -A for all namespaces.");
        }
        view.vips.retain(|vip| {
            let mut users = view.services.iter().filter(|service| service.addresses.contains(&vip.address));
            users.any(|service| is_selected(&service.object_name(), &[vip.address]))
        });
        Ok(view)
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Bgp {
    /// Show only this node's sessions
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Format,
}

impl Bgp {
    pub(crate) async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let mut view = read(&access.connect().await?, access).await?;
        if let Some(name) = &self.node {
            ensure!(
                view.nodes.iter().any(|node| node.name == *name),
                "announcer does not run on a node named {name}; `kubectl announcer status` lists the nodes"
            );
            view.bgp_sessions.retain(|session| session.node == *name);
        }
        self.output.print(&List { data: view.data, items: view.bgp_sessions }, render::bgp)?;
        Ok(ExitCode::SUCCESS)
    }
}
