//! Lists the BPF programs on a node's interface.

use aya::programs::{ProgramInfo, SchedClassifier, TcAttachType};
use serde_json::Value;

use super::{Node, kernel};

/// The IDs of the BPF programs on an interface's XDP and tc hooks.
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
        Ok(Programs {
            xdp: link[0]["xdp"]["prog"]["id"].as_u64(),
            ingress: self.tc_programs(interface, TcAttachType::Ingress)?,
            egress: self.tc_programs(interface, TcAttachType::Egress)?,
        })
    }

    /// Returns the IDs of the hook's tcx programs or, on a kernel without tcx, of its clsact filters.
    fn tc_programs(&self, interface: &str, hook: TcAttachType) -> anyhow::Result<Vec<u32>> {
        if kernel::has_tcx() {
            let (_, programs) = self.namespace.run(|| SchedClassifier::query_tcx(interface, hook))?;
            return Ok(programs.iter().map(ProgramInfo::id).collect());
        }
        let direction = if hook == TcAttachType::Ingress { "ingress" } else { "egress" };
        let filters = self.namespace.text(&format!("tc -json filter show dev {interface} {direction}"))?;
        let filters: Vec<Value> = serde_json::from_str(&filters)?;
        Ok(filters.iter().filter_map(|filter| filter["options"]["prog"]["id"].as_u64()?.try_into().ok()).collect())
    }
}
