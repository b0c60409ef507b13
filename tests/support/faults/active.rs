//! The state of the lab that follows from a set of active faults.

use announcer::config::DEFAULT_PEER_PORT;
use announcer_ebpf::handover::wire::{ETHER_TYPE_HANDOVER, ETHER_TYPE_NEW_FLOW};
use announcer_schedule::{Fault, NodeId, node_name};

use crate::support::{
    kube::ApiFault,
    lab::{API_SERVER, GATEWAY, GATEWAY_V6},
};

/// The faults that are in effect.
#[derive(Debug, Clone, Default)]
pub(super) struct Active(pub(super) Vec<Fault>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AgentState {
    Running,
    Stalled,
    Stopped,
}

impl Active {
    pub(super) fn has(&self, fault: Fault) -> bool {
        self.0.contains(&fault)
    }

    pub(super) fn has_carrier(&self, node: NodeId) -> bool {
        !self.has(Fault::Unplug(node)) && !self.has(Fault::SwitchOff)
    }

    pub(super) fn agent(&self, node: NodeId) -> AgentState {
        let stopping = [Fault::PowerLoss, Fault::StopAgent, Fault::ReplaceAgent, Fault::UpgradeAgent];
        if stopping.into_iter().any(|fault| self.has(fault(node))) {
            AgentState::Stopped
        } else if self.has(Fault::StallAgent(node)) || self.has(Fault::PauseWithClockJump(node)) {
            AgentState::Stalled
        } else {
            AgentState::Running
        }
    }

    pub(super) fn api_fault(&self) -> ApiFault {
        if self.has(Fault::ApiDown) {
            ApiFault::Refuses
        } else if self.has(Fault::ApiHang) {
            ApiFault::Silent
        } else {
            ApiFault::None
        }
    }

    /// Returns the nftables script that makes the LAN's bridge drop frames according to the active faults.
    ///
    /// The addresses of the gateway and the API server are on the bridge itself. The rules use the prerouting and
    /// postrouting hooks, because these hooks also see the frames to and from those addresses.
    pub(super) fn switch_rules(&self) -> String {
        let (mut ingress, mut forward, mut egress) = (String::new(), String::new(), String::new());
        for fault in &self.0 {
            match *fault {
                Fault::Silence(node) | Fault::PowerLoss(node) | Fault::PauseWithClockJump(node) => {
                    ingress += &format!("{} drop; ", from(node));
                    egress += &format!("{} drop; ", to(node));
                }
                Fault::Loss(node, percent) => {
                    ingress += &format!("{} numgen random mod 100 < {percent} drop; ", from(node));
                    egress += &format!("{} numgen random mod 100 < {percent} drop; ", to(node));
                }
                Fault::CutApi(node) => {
                    ingress += &format!("{} ip daddr {API_SERVER} drop; ", from(node));
                    egress += &format!("{} ip saddr {API_SERVER} drop; ", to(node));
                }
                Fault::RouterDown => {
                    egress += &format!("arp saddr ip {GATEWAY} drop; ip saddr {GATEWAY} drop; ");
                    egress += &format!("ip6 saddr {GATEWAY_V6} drop; ");
                }
                // The lab's BGP router and the nodes' gateway are two machines.
                Fault::CutRouter(node) => {
                    forward += &format!("{} oifname near drop; iifname near {} drop; ", from(node), to(node));
                    egress += &format!("{} arp saddr ip {GATEWAY} drop; ", to(node));
                    egress += &format!("{} ip6 saddr {GATEWAY_V6} drop; ", to(node));
                }
                Fault::Split(a, b) => forward += &format!("{} {} drop; {} {} drop; ", from(a), to(b), from(b), to(a)),
                Fault::OneWay(a, b) => forward += &format!("{} {} drop; ", from(a), to(b)),
                Fault::BlockPeerPort(a, b) => {
                    forward += &format!("{} {} udp dport {DEFAULT_PEER_PORT} drop; ", from(a), to(b));
                }
                Fault::FilterEtherType => {
                    for ether_type in [ETHER_TYPE_HANDOVER, ETHER_TYPE_NEW_FLOW] {
                        forward += &format!("ether type {:#x} drop; ", u16::from_be(ether_type));
                    }
                }
                _ => {}
            }
        }
        let chains = [("prerouting", ingress), ("forward", forward), ("postrouting", egress)]
            .map(|(hook, rules)| format!("chain {hook} {{ type filter hook {hook} priority 0; {rules}}}\n"));
        format!("add table bridge faults\ndelete table bridge faults\ntable bridge faults {{\n{}}}\n", chains.concat())
    }
}

/// Returns the nftables match for frames from a node.
fn from(node: NodeId) -> String {
    format!("iifname {}", node_name(node))
}

/// Returns the nftables match for frames to a node.
fn to(node: NodeId) -> String {
    format!("oifname {}", node_name(node))
}
