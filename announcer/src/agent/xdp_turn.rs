//! Staggers XDP changes across nodes, because many NICs lose link for several seconds when an XDP program is attached
//! or detached.
//!
//! This applies at the first start, when Cilium starts or stops needing XDP, and when announcer is uninstalled.

use std::time::Duration;

use jiff::Timestamp;

/// Length of the time slot in which a node may attach or detach XDP.
const TURN: Duration = Duration::from_secs(15);
/// How long after the start of its time slot a node may still begin to attach or detach XDP.
///
/// The window is short enough for the link to come back up before the next slot begins, even with a few seconds of
/// clock skew.
const START_WINDOW: Duration = Duration::from_secs(5);
/// Maximum number of time slots. In larger clusters, nodes share slots so that all nodes finish within five minutes.
const MAX_TURNS: usize = 20;

/// Whether `node` may attach or detach XDP now, according to the schedule that staggers XDP changes across nodes.
/// `nodes` are the sorted names of all nodes.
pub(crate) fn is_turn_of(node: &str, nodes: &[&str]) -> bool {
    let rank = nodes.iter().take_while(|other| **other < node).count();
    has_come(rank, nodes.len(), Timestamp::now().duration_since(Timestamp::UNIX_EPOCH).unsigned_abs())
}

/// Whether the node at index `rank` in the sorted node list may start an XDP change at `unix_time`. Unix time is used
/// because it is the only clock that nodes share.
fn has_come(rank: usize, nodes: usize, unix_time: Duration) -> bool {
    let turns = nodes.min(MAX_TURNS);
    let (turn, since) = (unix_time.as_secs() / TURN.as_secs(), unix_time.as_secs() % TURN.as_secs());
    turns <= 1 || turn % turns as u64 == (rank % turns) as u64 && since < START_WINDOW.as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_reattach_xdp_one_at_a_time() {
        for nodes in 1..6 {
            let changes: Vec<(u64, usize)> = (1_000_000..1_000_000 + 15 * nodes as u64)
                .flat_map(|second| (0..nodes).map(move |rank| (second, rank)))
                .filter(|(second, rank)| has_come(*rank, nodes, Duration::from_secs(*second)))
                .collect();
            assert!((0..nodes).all(|rank| changes.iter().any(|(_, other)| *other == rank)), "{nodes}: {changes:?}");
            let other_nodes = changes.windows(2).filter(|pair| pair[0].1 != pair[1].1);
            for pair in other_nodes {
                assert!(pair[1].0 - pair[0].0 > 10, "{nodes}: {pair:?}");
            }
        }
    }

    #[test]
    fn rolling_xdp_reattach_on_100_nodes_completes_within_five_minutes() {
        let mut done = std::collections::BTreeSet::new();
        for second in 1_000_000..1_000_300 {
            let now: Vec<usize> = (0..100).filter(|rank| has_come(*rank, 100, Duration::from_secs(second))).collect();
            assert!(now.len() <= 5, "{now:?}");
            done.extend(now);
        }
        assert_eq!(done.len(), 100);
    }
}
