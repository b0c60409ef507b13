use super::*;

use proptest::prelude::*;

/// Returns a single-slot Maglev table that always selects `node`.
fn inline(node: u16) -> TableRef {
    TableRef { base: u32::from(node), rows: 1 }
}

/// Returns a Service whose current and previous Maglev tables select the given nodes, newest first.
fn service(history: &[u16]) -> ServiceEntry {
    let mut entry = ServiceEntry { newest: inline(history[0]), ..Default::default() };
    for (earlier, &node) in entry.earlier.iter_mut().zip(&history[1..]) {
        *earlier = EarlierTable { table: inline(node), superseded: 0 };
        entry.earlier_len += 1;
    }
    entry
}

fn owners_of(history: &[u16], dead: Option<u16>) -> Owners {
    owners(&service(history), 0, |_| NO_NODE, |node| u64::from(node != NO_NODE && Some(node) != dead))
}

fn to_vec(owners: &Owners) -> Vec<u16> {
    (0..owners.len()).map(|index| owners.get(index)).collect()
}

#[derive(Debug, PartialEq)]
enum RouteEnd {
    /// The packet reached a node that has the flow entry, after this many hops.
    Known(u32),
    Exhausted(u32),
    NoOwner,
}

/// Traces a packet from the node that the leader selects, with each node using its own Maglev tables. Asserts that no
/// node returns the packet to its sender.
fn route(leader: u16, histories: &[Vec<u16>], known: &[u16], dead: Option<u16>) -> RouteEnd {
    let first = owners_of(&histories[leader as usize], dead).get(0);
    if first == NO_NODE {
        return RouteEnd::NoOwner;
    }
    let (mut current, mut sender, mut hop) = (first, NO_NODE, 0);
    loop {
        if known.contains(&current) {
            return RouteEnd::Known(hop);
        }
        let Some(next) = owners_of(&histories[current as usize], dead).next_after(current, sender, hop) else {
            return RouteEnd::Exhausted(hop);
        };
        assert!(next != sender && next != current && Some(next) != dead);
        (sender, current, hop) = (current, next, hop + 1);
    }
}

/// Generates a cluster of two to eight nodes with a live leader and at most one dead node.
fn cluster() -> impl Strategy<Value = (u16, Option<u16>, u16)> {
    (2..=8_u16).prop_flat_map(|nodes| (Just(nodes), proptest::option::of(0..nodes), 0..nodes)).prop_map(
        |(nodes, dead, leader)| {
            let dead = dead.filter(|_| nodes > 2);
            let leader = if Some(leader) == dead { (leader + 1) % nodes } else { leader };
            (nodes, dead, leader)
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    #[test]
    fn flow_owners_are_eight_newest_distinct_live_backend_nodes(
        history in proptest::collection::vec(0..20_u16, 1..=17),
        dead in proptest::option::of(0..20_u16),
    ) {
        let mut expected = Vec::new();
        for &node in &history {
            if Some(node) != dead && !expected.contains(&node) && expected.len() < MAX_OWNERS {
                expected.push(node);
            }
        }
        let owners = owners_of(&history, dead);
        prop_assert_eq!(to_vec(&owners), expected.clone());
        for node in 0..20 {
            prop_assert_eq!(owners.contains(node), expected.contains(&node));
            prop_assert_eq!(owners.position(node), expected.iter().position(|&n| n == node).map(|n| n as u32));
        }
        let other = expected.iter().copied().find(|&node| node != expected[0]).unwrap_or(NO_NODE);
        prop_assert_eq!(owners.newest_other_than(expected.first().copied().unwrap_or(NO_NODE)), other);
    }

    /// A handover must find the flow regardless of which node is the leader and which node has the flow entry.
    #[test]
    fn handover_reaches_every_previous_backend_when_maglev_tables_are_in_sync(
        (nodes, dead, leader) in cluster(),
        history in proptest::collection::vec(0..8_u16, 1..=16),
        which: prop::sample::Index,
    ) {
        let history: Vec<u16> = history.into_iter().map(|node| node % nodes).collect();
        let owners = to_vec(&owners_of(&history, dead));
        prop_assume!(!owners.is_empty());
        let known = owners[which.index(owners.len())];
        let histories = vec![history; nodes as usize];
        let end = route(leader, &histories, &[known], dead);
        prop_assert!(matches!(end, RouteEnd::Known(hop) if hop <= MAX_HOPS), "{:?}", end);
    }

    /// A packet must not loop, even if the nodes have inconsistent Maglev tables.
    #[test]
    fn handover_stops_within_seven_hops_even_with_inconsistent_maglev_tables(
        (nodes, dead, leader) in cluster(),
        histories in proptest::collection::vec(proptest::collection::vec(0..8_u16, 1..=17), 8),
    ) {
        let history_of = |history: Vec<u16>| history.into_iter().map(|node| node % nodes).collect();
        let histories: Vec<Vec<u16>> = histories.into_iter().map(history_of).collect();
        match route(leader, &histories, &[], dead) {
            RouteEnd::Exhausted(hop) => prop_assert!(hop <= MAX_HOPS),
            RouteEnd::NoOwner => {}
            RouteEnd::Known(_) => prop_assert!(false, "no node knows the flow"),
        }
    }

    #[test]
    fn hop_number_round_trips_through_version_nibble(version_and_length in 0x40..=0x4F_u8, hop in 0..=MAX_HOPS) {
        let encoded = wire::encode_first_byte(version_and_length, false, hop);
        prop_assert_eq!(wire::decode_first_byte(encoded), (version_and_length, false, hop));
    }
}

/// If some nodes have missed the last one or two Maglev table updates, fewer than 5% of flows are lost.
#[test]
fn most_flows_survive_when_nodes_lag_two_maglev_updates_behind() {
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;

    let mut runner = TestRunner::deterministic();
    let strategy = (
        cluster(),
        proptest::collection::vec(0..8_u16, 1..=16),
        proptest::collection::vec(0..=2_usize, 8),
        any::<prop::sample::Index>(),
    );
    let (mut total, mut reached) = (0, 0);
    for _ in 0..20_000 {
        let ((nodes, dead, leader), history, behind, which) = strategy.new_tree(&mut runner).unwrap().current();
        let history: Vec<u16> = history.into_iter().map(|node| node % nodes).collect();
        let at = |behind: usize| if behind < history.len() { history[behind..].to_vec() } else { history.clone() };
        let old = to_vec(&owners_of(&at(2), dead));
        if old.is_empty() {
            continue;
        }
        let histories: Vec<Vec<u16>> = behind.into_iter().map(at).collect();
        total += 1;
        if matches!(route(leader, &histories, &[old[which.index(old.len())]], dead), RouteEnd::Known(_)) {
            reached += 1;
        }
    }
    let ratio = f64::from(reached) / f64::from(total);
    assert!(ratio > 0.95, "{reached} of {total}");
}

#[test]
fn maglev_lookup_returns_node_in_slot_selected_by_hash() {
    let table = TableRef { base: 100, rows: 4 };
    let slot = |slot: u32| if (100..104).contains(&slot) { slot as u16 } else { NO_NODE };
    assert_eq!(owner(table, 0, slot), 100);
    assert_eq!(owner(table, 0xFFFF_FFFF, slot), 103);
    assert_eq!(owner(TableRef { base: 7, rows: 1 }, 0xFFFF_FFFF, |_| NO_NODE), 7);
    assert_eq!(owner(TableRef { base: 7, rows: 0 }, 0, |_| 1), NO_NODE);
    assert_eq!(owner(table, 0, |_| NO_NODE), NO_NODE, "a row without a node");
}

#[test]
fn flow_miss_is_forwarded_to_leader_if_it_was_previous_backend() {
    // Node 2 leads; the newest owner is 1, the leader is the earlier one and knows the flow.
    let histories = vec![vec![1, 2]; 3];
    assert_eq!(route(2, &histories, &[2], None), RouteEnd::Known(1));
}

#[test]
fn non_owner_forwards_flow_miss_to_newest_backend_node_first() {
    let owners = owners_of(&[4, 5], None);
    assert_eq!(owners.next_after(9, NO_NODE, 0), Some(4));
    assert_eq!(owners.next_after(9, 4, 1), Some(5));
    assert_eq!(owners.next_after(9, 4, 3), None, "a non-owner adds only one hop");
    assert_eq!(Owners::default().next_after(9, NO_NODE, 0), None);
}

#[test]
fn handover_packet_encodes_address_family_in_version_nibble() {
    assert_eq!(wire::encode_first_byte(0x45, false, 3), 0x35);
    assert_eq!(wire::encode_first_byte(0x45, false, 12), 0x75, "never into the family bit");
    assert_eq!((wire::encode_first_byte(0x6B, true, 3), wire::decode_first_byte(0xBB)), (0xBB, (0x6B, true, 3)));
}
