//! Staggers XDP changes across nodes, because many NICs lose link for several seconds when an XDP program is attached
//! or detached.
//!
//! This applies after every boot, when the attach mode changes, when Cilium or Calico starts or stops needing the hook,
//! and when announcer is uninstalled.

use std::{collections::BTreeMap, time::Duration};

use announcer_core::state::{ClusterState, Kind, Node};

/// Length of the time slot in which a node may attach or detach XDP.
const SLOT_LENGTH: Duration = Duration::from_secs(15);
/// How long after the start of its time slot a node may still begin to attach or detach XDP.
///
/// This leaves 10 s until the next slot begins. The schedule assumes that a link reset and the clock skew between nodes
/// together take less than that.
const START_WINDOW: Duration = Duration::from_secs(5);
/// Maximum number of time slots. In larger clusters, nodes share slots so that all nodes finish within five minutes.
const MAX_SLOTS: usize = 20;
/// Maximum number of time slots for releasing XDP to Cilium, whose agent cannot start until then. With three slots, a
/// node waits at most 40 s, and only a third of the nodes (rounded up) can lose link at the same time.
const MAX_RELEASE_SLOTS: usize = 3;
/// Labels of the nodes that may run etcd. k3s and RKE2 set the first one, because their etcd members can be separate
/// from the control plane nodes.
const ETCD_LABELS: [&str; 2] = ["node-role.kubernetes.io/etcd", "node-role.kubernetes.io/control-plane"];

/// Whether `node` may attach or detach XDP at `unix_time`. `nodes` are the sorted names of all nodes.
#[must_use]
pub fn is_slot_of(node: &str, nodes: &[&str], unix_time: Duration) -> bool {
    is_slot_open(nodes.iter().take_while(|other| **other < node).count(), nodes.len().min(MAX_SLOTS), unix_time)
}

/// Whether this node's agent may attach or detach XDP at `unix_time`. `is_for_cilium` selects the shorter schedule for
/// releasing the hook to Cilium.
///
/// A node has no time slot until the Node list has arrived and contains the node.
pub(crate) fn is_own_slot(state: &ClusterState, is_for_cilium: bool, unix_time: Duration) -> bool {
    if !state.objects.listed_kinds.contains(&Kind::Nodes) || !state.objects.nodes.contains_key(&state.node_name) {
        return false;
    }
    let max_slots = if is_for_cilium { MAX_RELEASE_SLOTS } else { MAX_SLOTS };
    is_slot_open(rank(&state.node_name, &state.objects.nodes), state.objects.nodes.len().min(max_slots), unix_time)
}

/// Returns the index of `node` in the order in which nodes change XDP. The etcd members come first, so that they get
/// different time slots and keep their quorum.
fn rank(node: &str, nodes: &BTreeMap<String, Node>) -> usize {
    let lacks_labels = |object: &Node| ETCD_LABELS.map(|label| !object.labels.contains_key(label));
    let mut order: Vec<_> = nodes.iter().map(|(name, object)| (lacks_labels(object), name.as_str())).collect();
    order.sort_unstable();
    order.iter().take_while(|(_, name)| *name != node).count()
}

/// Whether the node at index `rank` in the sorted node list may start an XDP change at `unix_time`, in a schedule
/// with `slots` time slots. Unix time is used because it is the only clock that nodes share.
fn is_slot_open(rank: usize, slots: usize, unix_time: Duration) -> bool {
    let (slot, since) = (unix_time.as_secs() / SLOT_LENGTH.as_secs(), unix_time.as_secs() % SLOT_LENGTH.as_secs());
    slots <= 1 || slot % slots as u64 == (rank % slots) as u64 && since < START_WINDOW.as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_reattach_xdp_one_at_a_time() {
        for nodes in 1..6 {
            let changes: Vec<(u64, usize)> = (1_000_000..1_000_000 + 15 * nodes as u64)
                .flat_map(|second| (0..nodes).map(move |rank| (second, rank)))
                .filter(|(second, rank)| is_slot_open(*rank, nodes, Duration::from_secs(*second)))
                .collect();
            assert!((0..nodes).all(|rank| changes.iter().any(|(_, other)| *other == rank)), "{nodes}: {changes:?}");
            let other_nodes = changes.windows(2).filter(|pair| pair[0].1 != pair[1].1);
            for pair in other_nodes {
                assert!(pair[1].0 - pair[0].0 > 10, "{nodes}: {pair:?}");
            }
        }
    }

    #[test]
    fn nodes_release_xdp_within_40_seconds_but_never_all_together() {
        for nodes in [2, 3, 4, 7, 200] {
            let may_release =
                |rank, second| is_slot_open(rank, MAX_RELEASE_SLOTS.min(nodes), Duration::from_secs(second));
            for start in 1_000_000..1_000_090 {
                let together = (0..nodes).filter(|rank| may_release(*rank, start)).count();
                assert!(together <= nodes.div_ceil(3), "{together} of {nodes}");
                assert!((0..nodes).all(|rank| (start..=start + 40).any(|second| may_release(rank, second))), "{nodes}");
            }
        }
    }

    #[test]
    fn node_has_no_time_slot_before_it_is_listed() {
        let mut state = ClusterState::new("n1");
        assert!(!is_own_slot(&state, false, Duration::ZERO) && !is_own_slot(&state, true, Duration::ZERO));
        state.objects.listed_kinds.insert(Kind::Nodes);
        assert!(!is_own_slot(&state, false, Duration::ZERO));
        state.objects.nodes.insert("n1".to_owned(), Node::default());
        assert!(is_own_slot(&state, false, Duration::ZERO));
    }

    #[test]
    fn etcd_members_release_xdp_in_different_time_slots() {
        let members = ["n1", "n4", "n7"];
        for label in ETCD_LABELS {
            let mut nodes: BTreeMap<String, Node> = (0..9).map(|n| (format!("n{n}"), Node::default())).collect();
            for member in members {
                nodes.get_mut(member).unwrap().labels.insert(label.to_owned(), String::new());
            }
            assert_eq!(members.map(|member| rank(member, &nodes) % MAX_RELEASE_SLOTS), [0, 1, 2], "{label}");
        }
    }

    #[test]
    fn rolling_xdp_reattach_on_100_nodes_completes_within_five_minutes() {
        let mut done = std::collections::BTreeSet::new();
        for second in 1_000_000..1_000_300 {
            let now: Vec<usize> =
                (0..100).filter(|rank| is_slot_open(*rank, MAX_SLOTS, Duration::from_secs(second))).collect();
            assert!(now.len() <= 5, "{now:?}");
            done.extend(now);
        }
        assert_eq!(done.len(), 100);
    }
}
