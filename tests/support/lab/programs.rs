//! Lists the BPF programs on a node's interface.

use aya::programs::{ProgramInfo, SchedClassifier, TcAttachType};
use serde_json::Value;

use super::Node;

/// The IDs of the BPF programs on an interface's XDP and tcx hooks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Programs {
    pub xdp: Option<u64>,
    pub ingress: Vec<u32>,
    pub egress: Vec<u32>,
}

impl Programs {
    /// Returns the number of XDP, ingress and egress programs.
    #[must_use]
    pub fn counts(&self) -> [usize; 3] {
        [usize::from(self.xdp.is_some()), self.ingress.len(), self.egress.len()]
    }
}

impl Node {
    /// Returns the BPF programs that are attached to one of the node's interfaces.
    pub fn programs(&self, interface: &str) -> anyhow::Result<Programs> {
        let link: Value = serde_json::from_str(&self.namespace.text(&format!("ip -json link show dev {interface}"))?)?;
        let tcx = |hook| -> anyhow::Result<Vec<u32>> {
            let (_, programs) = self.namespace.run(|| SchedClassifier::query_tcx(interface, hook))?;
            Ok(programs.iter().map(ProgramInfo::id).collect())
        };
        let xdp = link[0]["xdp"]["prog"]["id"].as_u64();
        Ok(Programs { xdp, ingress: tcx(TcAttachType::Ingress)?, egress: tcx(TcAttachType::Egress)? })
    }
}
