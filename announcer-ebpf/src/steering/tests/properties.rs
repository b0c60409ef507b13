//! Property tests for the search for a flow's node, when nodes disagree about node states and Maglev tables.

use proptest::{prelude::*, sample::subsequence};

use super::cluster::{Cluster, DOWN, End, NODES, Node, STALE, SUSPECT, UP};
use crate::steering::PacketKind::{Datagram, IcmpError, Segment, Syn};

/// Each of four backend nodes considers each of the others Up or Suspect. The test covers all 4,096 combinations.
#[test]
fn disagreement_about_node_health_never_resets_live_connection() {
    let histories: [&[&[u16]]; 3] = [&[&[0, 1, 2, 3]], &[&[3, 0], &[1, 2]], &[&[], &[1], &[2], &[0], &[3]]];
    let pairs = || (0..4).flat_map(|viewer| (0..4).filter(move |node| *node != viewer).map(move |node| (viewer, node)));
    for tables in histories {
        let mut cluster = Cluster::new(tables);
        for views in 0..1 << pairs().count() {
            for (bit, (viewer, node)) in pairs().enumerate() {
                cluster.0[viewer].view[node] = if views >> bit & 1 == 0 { UP } else { SUSPECT };
            }
            for holder in 0..4 {
                (0..4).for_each(|node| cluster.0[node].has_flow = node == holder);
                let is_suspected = cluster.0.iter().any(|viewer| viewer.view[holder] != UP);
                for entry in 0..4 {
                    let (path, end) = cluster.send(entry, Segment);
                    let is_safe = matches!(end, End::Found(_)) || is_suspected && matches!(end, End::Dropped(_));
                    assert!(is_safe, "{tables:?}, views {views:#b}, flow on {holder}: {path:?}, {end:?}");
                }
            }
        }
    }
}

/// Generates a node's tables and its view of the node states.
fn tables_and_view() -> impl Strategy<Value = (Vec<Vec<u16>>, [u16; NODES as usize])> {
    let table = subsequence((0..NODES).collect::<Vec<_>>(), 0..=4).prop_shuffle();
    let state = prop_oneof![12 => Just(UP), 2 => Just(STALE), 1 => Just(SUSPECT), 1 => Just(DOWN), 1 => Just(0)];
    (prop::collection::vec(table, 1..5), prop::array::uniform(state))
}

fn cluster_of(nodes: Vec<(Vec<Vec<u16>>, [u16; NODES as usize])>) -> Cluster {
    let node = |(index, (tables, view)): (u16, (Vec<Vec<u16>>, _))| {
        let mut node = Node::new(index, &tables);
        node.view = view;
        node
    };
    Cluster((0..).zip(nodes).map(node).collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// The Maglev tables of each node are generated independently. The only constraint is that, on every node, at least
    /// one table lists the node that has the flow.
    #[test]
    fn connection_survives_when_nodes_have_different_maglev_tables(
        mut nodes in prop::collection::vec(tables_and_view(), NODES as usize),
        holder in 0..NODES,
    ) {
        for (tables, view) in &mut nodes {
            if !tables.iter().flatten().any(|node| *node == holder) {
                tables.push(vec![(holder + 1) % NODES, holder]);
            }
            if view[usize::from(holder)] == DOWN {
                view[usize::from(holder)] = UP;
            }
        }
        let is_reachable = nodes.iter().all(|(_, view)| [UP, STALE].contains(&view[usize::from(holder)]));
        let cluster = cluster_of(nodes).with_node(holder.into(), |node| node.has_flow = true);
        for entry in 0..NODES {
            let (path, end) = cluster.send(entry, Segment);
            let is_safe = end == End::Found(holder) || !is_reachable && matches!(end, End::Dropped(_));
            prop_assert!(is_safe, "{path:?}, {end:?}");
        }
    }

    /// The assertion is in [`Cluster::send`], which fails if a packet takes too many hops.
    #[test]
    fn packet_never_loops_between_nodes_with_inconsistent_state(
        nodes in prop::collection::vec(tables_and_view(), NODES as usize),
        lacking in subsequence((0..usize::from(NODES)).collect::<Vec<_>>(), 0..3),
    ) {
        let mut cluster = cluster_of(nodes).with(|node| node.service.affinity_timeout = 1);
        lacking.into_iter().for_each(|node| cluster.0[node].lacks_service = true);
        for entry in 0..NODES {
            for kind in [Syn, Segment, Datagram, IcmpError] {
                cluster.send(entry, kind);
            }
        }
    }
}
