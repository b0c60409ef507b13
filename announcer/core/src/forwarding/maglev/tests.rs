use proptest::prelude::*;

use super::*;

fn shares(table: &[u16], nodes: usize) -> Vec<u32> {
    let mut shares = vec![0; nodes];
    for owner in table {
        shares[*owner as usize] += 1;
    }
    shares
}

/// Counts the Maglev table rows that move between two other nodes when only the weight of node `changed` changes.
fn collateral(before: &Weights, after: &Weights, rows: u32, changed: &str) -> u32 {
    let name = |weights: &Weights, owner: u16| weights.iter().nth(owner as usize).map(|(n, _)| n.clone()).unwrap();
    let names = |weights: &Weights| -> Vec<NodeName> {
        let all: Vec<NodeName> = (0..weights.len()).map(|i| name(weights, i as u16)).collect();
        table(weights, rows).into_iter().map(|owner| all[owner as usize].clone()).collect()
    };
    names(before)
        .iter()
        .zip(names(after))
        .filter(|(old, new)| **old != *new && ***old != *changed && **new != *changed)
        .count() as u32
}

fn any_weights(nodes: std::ops::Range<usize>) -> impl Strategy<Value = Vec<(String, u32)>> {
    prop::collection::btree_map("[a-z]{1,6}(-[0-9]{1,3})?", 1_u32..40, nodes).prop_map(|map| map.into_iter().collect())
}

#[test]
fn maglev_table_size_grows_with_node_count() {
    let sizes = [0, 1, 2, 3, 10, 11, 40, 41, 160, 161, 1_000].map(|nodes| rows_for(nodes, 0));
    assert_eq!(sizes, [0, 1, 251, 1_021, 1_021, 4_093, 4_093, 16_381, 16_381, 65_537, 65_537]);
}

#[test]
fn maglev_table_size_shrinks_with_hysteresis() {
    // Size 4,093 is selected for 11 or more nodes, and is kept down to 6 nodes.
    assert_eq!([10, 6, 5].map(|nodes| rows_for(nodes, 4_093)), [4_093, 4_093, 1_021]);
    // Size 1,021 is selected for 3 or more nodes, and is kept at 2 nodes.
    assert_eq!([3, 2, 1, 0].map(|nodes| rows_for(nodes, 1_021)), [1_021, 1_021, 1, 0]);
    // A table always grows immediately.
    assert_eq!(rows_for(41, 4_093), 16_381);
}

#[test]
fn maglev_table_is_stable_across_releases() {
    let weights: Weights = [("n1", 1), ("n2", 2), ("n3", 3)].into_iter().collect();
    let table = table(&weights, 1_021);
    assert_eq!(shares(&table, 3), [170, 340, 511]);
    let fingerprint = table.iter().fold(0_u64, |hash, owner| finalise(hash ^ (u64::from(*owner) + 1)));
    assert_eq!((&table[..12], fingerprint), (PINNED_HEAD, PINNED_FINGERPRINT));
}
const PINNED_HEAD: &[u16] = &[0, 1, 0, 2, 2, 2, 2, 1, 1, 0, 2, 2];
const PINNED_FINGERPRINT: u64 = 1_004_199_467_427_350_480;

#[test]
fn maglev_table_is_built_correctly_for_zero_nodes_and_one_node() {
    let one: Weights = [("only", 7)].into_iter().collect();
    assert_eq!(table(&one, 1), [0]);
    assert!(table(&Weights::default(), 0).is_empty());
}

#[test]
fn proportional_maglev_weights_are_equal_after_normalization() {
    let small: Weights = [("a", 1), ("b", 2)].into_iter().collect();
    let large: Weights = [("b", 6), ("a", 3), ("c", 0)].into_iter().collect();
    assert_eq!(large.reduced(), small);
    assert_ne!(large, small);
}

#[test]
fn maglev_weight_change_counts_as_scale_up_only_if_no_node_loses_endpoints() {
    let before: Weights = [("a", 1), ("b", 2)].into_iter().collect();
    let more: Weights = [("a", 1), ("b", 3), ("c", 1)].into_iter().collect();
    let moved: Weights = [("a", 2), ("b", 1)].into_iter().collect();
    assert!(more.only_adds_to(&before) && before.only_adds_to(&before));
    assert!(!moved.only_adds_to(&before) && !before.only_adds_to(&more));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn maglev_table_is_independent_of_node_order(
        (sorted, shuffled) in any_weights(1..12)
            .prop_flat_map(|w| (Just(w.clone()), Just(w).prop_shuffle())),
    ) {
        let (a, b): (Weights, Weights) = (sorted.into_iter().collect(), shuffled.into_iter().collect());
        prop_assert_eq!(&a, &b);
        let rows = rows_for(a.len(), 0);
        prop_assert_eq!(table(&a, rows), table(&b, rows));
    }

    #[test]
    fn all_maglev_slots_are_assigned_in_exact_proportion_to_weights(weights in any_weights(2..45)) {
        let weights: Weights = weights.into_iter().collect();
        let rows = rows_for(weights.len(), 0);
        let table = table(&weights, rows);
        prop_assert_eq!(table.len(), rows as usize);
        prop_assert!(table.iter().all(|owner| usize::from(*owner) < weights.len()));
        let sum: u64 = weights.iter().map(|(_, w)| u64::from(w)).sum();
        for ((_, weight), share) in weights.iter().zip(shares(&table, weights.len())) {
            let exact = u64::from(rows) * u64::from(weight);
            prop_assert!((exact / sum..=exact.div_ceil(sum)).contains(&u64::from(share)));
        }
    }

    /// When one node is removed or its weight changes, at most a fifth of the Maglev table rows may move between the
    /// other nodes. On average, about 1 % do.
    #[test]
    fn changing_one_node_moves_few_maglev_slots_of_other_nodes(
        weights in any_weights(3..40), pick in any::<prop::sample::Index>(), weight in 1_u32..40,
    ) {
        let before: Weights = weights.iter().cloned().collect();
        let rows = rows_for(before.len(), 0);
        let changed = pick.get(&weights).0.clone();
        let removed: Weights = weights.iter().filter(|(name, _)| *name != changed).cloned().collect();
        let reweighted: Weights =
            weights.iter().map(|(name, w)| (name.clone(), if *name == changed { weight } else { *w })).collect();
        for after in [&removed, &reweighted] {
            let moved = collateral(&before, after, rows, &changed);
            prop_assert!(moved * 5 <= rows, "{} of {} rows moved", moved, rows);
            prop_assert_eq!(moved, collateral(after, &before, rows, &changed));
        }
    }
}

#[test]
fn fallback_node_order_is_consistent_across_maglev_tables() {
    let rows_of = |nodes: u16| -> Vec<Vec<u16>> {
        let weights: Weights = (0..nodes).map(|node| (format!("n{node:02}"), 1 + u32::from(node))).collect();
        fallbacks(&weights).chunks(FALLBACKS as usize).map(|row| row.iter().flatten().copied().collect()).collect()
    };
    let (three, eight) = (rows_of(3), rows_of(8));
    assert_eq!(three.len(), FALLBACK_ROWS as usize);
    for (three, eight) in three.iter().zip(&eight) {
        assert!(eight.len() == 8 && (0..8).all(|node| eight.contains(&node)), "{eight:?}");
        assert!(eight.iter().filter(|node| **node < 3).eq(three), "{three:?}, {eight:?}");
    }
    for node in 0..3 {
        let first = three.iter().filter(|row| row[0] == node).count();
        assert!((5..=16).contains(&first), "n{node} is first in {first} rows");
    }
    assert!(rows_of(20).iter().all(|row| row.len() == 8));
}

#[test]
fn node_ranks_and_fallback_order_are_stable_across_releases() {
    let weights: Weights = [("n1", 1), ("n2", 1), ("n3", 1)].into_iter().collect();
    let first: Vec<u16> = fallbacks(&weights).into_iter().step_by(FALLBACKS as usize).flatten().take(8).collect();
    assert_eq!((rank("n1"), first), (17_708_300_346_417_107_204, vec![1, 2, 0, 1, 0, 0, 0, 2]));
}
