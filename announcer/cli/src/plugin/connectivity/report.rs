//! `--report`: describes the cluster and the results in Markdown, for a public issue.
//!
//! The report cannot contain an address or a name, because its types hold only numbers, enums and `&'static str`. The
//! one exception is the name of a NIC driver, which comes from the kernel.

use std::{collections::BTreeMap, fmt};

use announcer_core::{hook_selection::AttachReason, state::AttachMode};
use announcer_kube::view::local::LocalNode;
use futures::future::join_all;
use k8s_openapi::api::{apps::v1::DaemonSet, core::v1::Node};
use kube::{Api, api::ListParams};

use super::{
    checks::{self, Checked, Checker},
    request,
    software::{Software, Version},
};

/// The environment and the results of one test. Anything that cannot be read is reported as unknown.
#[derive(Debug)]
pub(super) struct Report<'a> {
    kubernetes: Version,
    network: Vec<Software>,
    nodes: Vec<NodeFacts>,
    results: &'a [Checked],
}

#[derive(Debug)]
struct NodeFacts {
    os: Software,
    architecture: &'static str,
    kernel: Version,
    agent: Version,
    interfaces: Vec<InterfaceFacts>,
}

#[derive(Debug)]
struct InterfaceFacts {
    drivers: Vec<String>,
    mtu: u32,
    attachment: Option<(AttachMode, AttachReason)>,
}

impl<'a> Report<'a> {
    pub(super) async fn collect(checker: &Checker<'_>, results: &'a [Checked]) -> Self {
        let (client, agents, all) = (&checker.api.client, checker.agents, ListParams::default());
        let kubernetes = request(client.apiserver_version()).await.unwrap_or_default().git_version;
        let daemon_sets = request(Api::<DaemonSet>::all(client.clone()).list(&all)).await;
        let pods = daemon_sets.into_iter().flatten().filter_map(|set| set.spec?.template.spec);
        let mut network: Vec<_> =
            pods.flat_map(|pod| pod.containers).filter_map(|container| Software::of_image(&container.image?)).collect();
        network.sort();
        network.dedup();
        let nodes = Api::<Node>::all(client.clone());
        let nodes = join_all(agents.pods().iter().map(async |pod| {
            let (node, local) = tokio::join!(request(nodes.get(&pod.node)), agents.local_node(pod));
            NodeFacts::new(node.unwrap_or_default(), local.unwrap_or_default())
        }));
        Self { kubernetes: Version::find(&kubernetes), network, nodes: nodes.await, results }
    }
}

impl NodeFacts {
    fn new(node: Node, local: LocalNode) -> Self {
        let info = node.status.and_then(|status| status.node_info).unwrap_or_default();
        let interfaces = local.interfaces.into_iter().map(|interface| InterfaceFacts {
            drivers: interface.drivers,
            mtu: interface.mtu,
            attachment: interface.mode.zip(interface.attach_reason),
        });
        Self {
            os: Software::of_os(&info.os_image),
            architecture: ["amd64", "arm64"].into_iter().find(|name| *name == info.architecture).unwrap_or("unknown"),
            // The kernel matters most on a node whose agent cannot start.
            kernel: Version::find(if local.kernel.is_empty() { &info.kernel_version } else { &local.kernel }),
            agent: Version::find(&local.version),
            interfaces: interfaces.collect(),
        }
    }
}

impl fmt::Display for Report<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "### Connectivity test\n\n{}\n", checks::summary(self.results))?;
        writeln!(f, "- Plugin: {}\n- Kubernetes: {}", env!("CARGO_PKG_VERSION"), self.kubernetes)?;
        writeln!(f, "- CNI and service proxy: {}\n", join(&self.network, ", "))?;

        let mut counts = BTreeMap::<_, usize>::new();
        for NodeFacts { os, architecture, kernel, agent, interfaces } in &self.nodes {
            let cells = format!("{agent} | {os} | {kernel} | {architecture} | {}", join(interfaces, "; "));
            *counts.entry(cells).or_default() += 1;
        }
        writeln!(f, "| Nodes | Agent | OS | Kernel | Architecture | Interfaces |\n|{}", " --- |".repeat(6))?;
        counts.iter().try_for_each(|(cells, count)| writeln!(f, "| {count} | {cells} |"))?;

        writeln!(f, "\n| Check | Family | Result | Reasons |\n|{}", " --- |".repeat(4))?;
        for Checked { subject, outcome, reasons } in self.results {
            let family = subject.family.map(|family| family.to_string()).unwrap_or_default();
            let reasons: Vec<_> = reasons.iter().map(|reason| format!("{reason:?}")).collect();
            writeln!(f, "| {subject} | {family} | {} | {} |", outcome.word(), reasons.join(", "))?;
        }
        Ok(())
    }
}

impl fmt::Display for InterfaceFacts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, MTU {}, ", join(&self.drivers, " + "), self.mtu)?;
        match self.attachment {
            Some((mode, reason)) => write!(f, "{} ({reason:?})", mode.name()),
            None => write!(f, "not attached"),
        }
    }
}

fn join(items: &[impl ToString], separator: &str) -> String {
    let items: Vec<_> = items.iter().map(ToString::to_string).collect();
    if items.is_empty() { "unknown".to_owned() } else { items.join(separator) }
}
