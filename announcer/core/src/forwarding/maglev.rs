//! Weighted Maglev tables of nodes (NSDI 2016, section 3.4) with exact weights.
//!
//! Every node must compute the same table from the same inputs, on any machine. So a node is identified by its name
//! alone, the hash is [`stable_hash`](crate::stable_hash), and all arithmetic uses integers. A node's quota is its
//! share of the rows: `rows * weight / sum`, rounded down or up. Nodes take turns in proportion to their quotas, which
//! spreads the rows of each evenly.

use std::{cmp::Reverse, collections::BTreeMap, fmt, sync::Arc};

use crate::{
    stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a},
    state::NodeName,
};

/// The number of ready endpoints on each node: sorted by name, without zeros and duplicates.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Weights(Arc<[(NodeName, u32)]>);

impl Weights {
    /// Number of nodes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Nodes and their weights, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&NodeName, u32)> {
        self.0.iter().map(|(name, weight)| (name, *weight))
    }

    /// The weight of a node; 0 if it is not listed.
    #[must_use]
    pub fn get(&self, node: &str) -> u32 {
        self.0.binary_search_by(|(name, _)| (**name).cmp(node)).map_or(0, |at| self.0[at].1)
    }

    /// Whether no node has fewer endpoints than in `earlier`.
    #[must_use]
    pub fn only_adds_to(&self, earlier: &Self) -> bool {
        earlier.iter().all(|(name, weight)| self.get(name) >= weight)
    }

    /// Divides the weights by their greatest common divisor, so that Services with equal proportions can share a table.
    #[must_use]
    pub fn reduced(&self) -> Self {
        let divisor = self.iter().fold(0, |divisor, (_, weight)| greatest_common_divisor(divisor, weight));
        if divisor <= 1 {
            return self.clone();
        }
        Self(self.0.iter().map(|(name, weight)| (name.clone(), weight / divisor)).collect())
    }
}

impl<N: Into<NodeName>> FromIterator<(N, u32)> for Weights {
    /// Adds up the weights of a repeated name, and leaves out zeros.
    fn from_iter<I: IntoIterator<Item = (N, u32)>>(weights: I) -> Self {
        let mut by_name = BTreeMap::<NodeName, u32>::new();
        for (name, weight) in weights.into_iter().filter(|(_, weight)| *weight > 0) {
            let sum = by_name.entry(name.into()).or_default();
            *sum = sum.saturating_add(weight);
        }
        Self(by_name.into_iter().collect())
    }
}

impl fmt::Debug for Weights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

fn greatest_common_divisor(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}

/// Prime table sizes, each with its maximum number of nodes. Up to 655 nodes, each gets at least 100 rows, so shares
/// are accurate to 1 % and a change moves few unrelated rows.
const SIZES: [(u32, usize); 5] = [(251, 2), (1_021, 10), (4_093, 40), (16_381, 160), (65_537, usize::MAX)];

/// Returns the table size for `nodes` nodes, given that the newest table has `previous` rows (0 if there is none).
///
/// The size is 0 without nodes and 1 for a single node. A table grows immediately, but shrinks only when the node count
/// falls to half of its size's lower bound. This hysteresis keeps a Service near a bound from resizing with every pod.
#[must_use]
pub fn rows_for(nodes: usize, previous: u32) -> u32 {
    if nodes < 2 {
        return u32::from(nodes == 1);
    }
    let fitting = SIZES.iter().position(|(_, most)| nodes <= *most).unwrap_or(SIZES.len() - 1);
    let kept = SIZES.iter().position(|(rows, _)| *rows == previous).filter(|present| {
        let lower_bound = if *present == 0 { 2 } else { SIZES[present - 1].1 + 1 };
        *present > fitting && 2 * nodes > lower_bound
    });
    SIZES[kept.unwrap_or(fitting)].0
}

/// Computes the owner of every row, as an index into `weights`. `rows` is a size from [`rows_for`], or another prime
/// that fits 32 bits. The table is empty if there are no nodes or no rows.
#[must_use]
pub fn table(weights: &Weights, rows: u32) -> Vec<u16> {
    if weights.is_empty() || rows == 0 {
        return Vec::new();
    }
    if weights.len() == 1 || rows == 1 {
        return vec![0; rows as usize];
    }
    let mut nodes: Vec<NodePermutation> = quotas(weights, rows)
        .into_iter()
        .zip(weights.iter())
        .map(|(quota, (name, _))| NodePermutation::new(name, quota, rows))
        .collect();
    let most = nodes.iter().map(|node| node.quota).max().unwrap_or(0);
    let mut table = vec![NO_OWNER; rows as usize];
    // A round gives a node quota/most of a turn. After `most` rounds each node has exactly its quota, and the table is
    // full, since the quotas add up to the rows.
    for _ in 0..most {
        for (index, node) in nodes.iter_mut().enumerate() {
            node.credit += node.quota;
            if node.credit >= most {
                node.credit -= most;
                let row = node.next_free(&table, rows);
                table[row as usize] = index as u16;
            }
        }
    }
    table
}

/// Marks a free row. No node has this index, since a cluster has at most 1,024 nodes.
const NO_OWNER: u16 = u16::MAX;

/// A node's permutation of the rows, in which it claims free ones until it has its quota.
struct NodePermutation {
    quota: u32,
    /// The node takes a turn when this reaches the largest quota.
    credit: u32,
    /// The next row of the permutation, `(offset + j * skip) mod rows`.
    row: u32,
    skip: u32,
}

impl NodePermutation {
    fn new(name: &str, quota: u32, rows: u32) -> Self {
        let hash = fnv1a(FNV_OFFSET_BASIS, name.as_bytes());
        let row = (finalise(hash ^ OFFSET_SEED) % u64::from(rows)) as u32;
        let skip = (finalise(hash ^ SKIP_SEED) % u64::from(rows - 1)) as u32 + 1;
        Self { quota, credit: 0, row, skip }
    }

    /// The next free row of the permutation. There is one, since the quotas add up to the rows.
    fn next_free(&mut self, table: &[u16], rows: u32) -> u32 {
        // `rows` is prime, so the permutation visits each row once in `rows` steps.
        for _ in 0..rows {
            let row = self.row;
            self.row = ((u64::from(row) + u64::from(self.skip)) % u64::from(rows)) as u32;
            if table[row as usize] == NO_OWNER {
                return row;
            }
        }
        // Reached only if `rows` is not prime: take the rows that the permutation leaves out, in order.
        table.iter().position(|owner| *owner == NO_OWNER).unwrap_or(0) as u32
    }
}

/// The number of rows of each node, in the order of `weights`: `rows * weight / sum` rounded down. The rows left over
/// go to the largest remainders, and between equal ones by the hash of the name.
fn quotas(weights: &Weights, rows: u32) -> Vec<u32> {
    let sum: u64 = weights.iter().map(|(_, weight)| u64::from(weight)).sum();
    let scaled = |weight: u32| u64::from(rows) * u64::from(weight);
    let mut quotas: Vec<u32> = weights.iter().map(|(_, weight)| (scaled(weight) / sum) as u32).collect();
    let left = rows - quotas.iter().sum::<u32>();
    let mut order: Vec<(Reverse<u64>, u64, usize)> = weights
        .iter()
        .enumerate()
        .map(|(index, (name, weight))| (Reverse(scaled(weight) % sum), fnv1a(FNV_OFFSET_BASIS, name.as_bytes()), index))
        .collect();
    order.sort_unstable();
    for (_, _, index) in order.into_iter().take(left as usize) {
        quotas[index] += 1;
    }
    quotas
}

const OFFSET_SEED: u64 = 0x9E37_79B9_7F4A_7C15;
const SKIP_SEED: u64 = 0xD1B5_4A32_D192_ED03;

#[cfg(test)]
mod tests;
