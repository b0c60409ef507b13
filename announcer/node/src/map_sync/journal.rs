//! The index journal, which maps the indices used in the BPF maps to interfaces, nodes and tables. It is kept in the
//! run directory, so that a restarted agent can interpret the maps that it adopts.
//!
//! Each line is a JSON value. A line is written before the maps use its index, and the last line for an index wins, so
//! a crash in between is harmless. A truncated line can only be the last one, and is ignored. The first line identifies
//! the maps, so the journal is discarded after a reboot or cleanup.
//!
//! An agent can adopt the maps without a journal, but not with an outdated one. A failed write therefore deletes the
//! journal, and never holds up the maps.

use std::{collections::BTreeMap, fmt::Debug, io};

use announcer_core::forwarding::maglev::Weights;
use serde::{Deserialize, Serialize};

/// Maximum number of obsolete lines in the journal file before it is compacted.
const SLACK: usize = 4_096;

/// Storage for the index journal, the file that records what each BPF map index refers to. Like the pinned maps, it
/// must survive an agent restart.
pub trait JournalStorage: Debug + Send + Sync {
    /// Returns the kernel's boot ID. The journal records it because BPF map IDs are unique only within one boot.
    fn boot_id(&self) -> String;
    /// Reads the whole journal. The result is empty if the journal is missing or unreadable.
    fn read(&self) -> Vec<u8>;
    /// Replaces the whole journal atomically. If that fails, no journal is left.
    fn replace(&mut self, lines: &[u8]);
    /// Appends to the journal.
    ///
    /// # Errors
    /// Fails if there is no journal, or if it cannot be written. No journal is left in either case.
    fn append(&mut self, lines: &[u8]) -> io::Result<()>;
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Line {
    /// Identifies the BPF maps that the journal describes, by kernel map ID and boot ID.
    Maps {
        id: u32,
        boot: String,
    },
    Link {
        slot: u32,
        name: String,
    },
    Node {
        index: u16,
        name: String,
    },
    Table {
        base: u32,
        rows: u32,
        weights: Vec<(String, u32)>,
    },
}

/// The interfaces, nodes and Maglev tables that the map indices refer to, as read from the index journal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Names {
    /// Interface names, keyed by interface slot.
    pub(super) links: BTreeMap<u32, String>,
    /// Node names, keyed by node index.
    pub(super) nodes: BTreeMap<u16, String>,
    /// Size and node weights of each Maglev table, keyed by the table's first slot.
    pub(super) tables: BTreeMap<u32, (u32, Weights)>,
}

impl Names {
    /// Reads the index journal for the maps with ID `id`. Returns `None` if the journal is missing or belongs to other
    /// maps.
    pub(super) fn read(storage: &impl JournalStorage, id: u32) -> Option<Self> {
        let bytes = storage.read();
        let mut lines = bytes.split(|byte| *byte == b'\n').map_while(|line| serde_json::from_slice(line).ok());
        if !matches!(lines.next(), Some(Line::Maps { id: of, boot }) if of == id && boot == storage.boot_id()) {
            return None;
        }
        let mut names = Self::default();
        for line in lines {
            match line {
                Line::Maps { .. } => {}
                Line::Link { slot, name } => _ = names.links.insert(slot, name),
                Line::Node { index, name } => {
                    names.nodes.retain(|_, other| *other != name);
                    names.nodes.insert(index, name);
                }
                Line::Table { base, rows, weights } => {
                    names.tables.insert(base, (rows, weights.into_iter().collect()));
                }
            }
        }
        Some(names)
    }
}

/// Transfers the index journal from a previous set of BPF maps to the maps with ID `id`, which use the same indices.
/// `others` lists the IDs of the previous maps.
///
/// Does nothing if the journal belongs to none of `others`, for example because it has been transferred already.
pub fn inherit_journal(storage: impl JournalStorage + 'static, id: u32, others: &[u32]) {
    if let Some(names) = others.iter().find_map(|other| Names::read(&storage, *other)) {
        IndexJournal::create(storage, id, &names);
    }
}

/// The open index journal, which records which interface, node or Maglev table each BPF map index refers to.
#[derive(Debug)]
pub(super) struct IndexJournal {
    storage: Box<dyn JournalStorage>,
    pending: Vec<u8>,
    /// Number of lines in the journal.
    lines: usize,
    /// Whether appending has failed since the last attempt to rewrite the journal.
    has_failed: bool,
}

impl IndexJournal {
    /// Replaces the stored journal with a new one that contains `names`, and opens it.
    pub(super) fn create(storage: impl JournalStorage + 'static, id: u32, names: &Names) -> Self {
        let mut journal = Self { storage: Box::new(storage), pending: Vec::new(), lines: 0, has_failed: false };
        journal.rewrite(id, names);
        journal
    }

    /// Atomically replaces the journal's contents with `names`.
    pub(super) fn rewrite(&mut self, id: u32, names: &Names) {
        self.pending.clear();
        self.lines = 0;
        self.has_failed = false;
        self.add(&Line::Maps { id, boot: self.storage.boot_id() });
        for (slot, name) in &names.links {
            self.link(*slot, name);
        }
        for (index, name) in &names.nodes {
            self.node(*index, name);
        }
        for (base, (rows, weights)) in &names.tables {
            self.table(*base, *rows, weights);
        }
        self.storage.replace(&std::mem::take(&mut self.pending));
    }

    pub(super) fn link(&mut self, slot: u32, name: &str) {
        self.add(&Line::Link { slot, name: name.to_owned() });
    }

    pub(super) fn node(&mut self, index: u16, name: &str) {
        self.add(&Line::Node { index, name: name.to_owned() });
    }

    pub(super) fn table(&mut self, base: u32, rows: u32, weights: &Weights) {
        let weights = weights.iter().map(|(name, weight)| (name.to_string(), weight)).collect();
        self.add(&Line::Table { base, rows, weights });
    }

    fn add(&mut self, line: &Line) {
        // This cannot fail, as a line has only strings and integers.
        if serde_json::to_writer(&mut self.pending, line).is_ok() {
            self.pending.push(b'\n');
            self.lines += 1;
        }
    }

    /// Whether the journal has just failed to take new lines, or has enough obsolete lines to need compaction. `in_use`
    /// is the number of live entries.
    pub(super) fn needs_rewrite(&self, in_use: usize) -> bool {
        self.has_failed || self.lines > 2 * in_use + SLACK
    }

    /// Writes the pending lines to the journal.
    pub(super) fn flush(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        let pending = std::mem::take(&mut self.pending);
        self.has_failed = self.storage.append(&pending).is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map_sync::MemoryJournal;

    fn names() -> Names {
        let weights: Weights = [("n1", 1), ("n2", 3)].into_iter().collect();
        Names {
            links: [(0, "eth0".to_owned())].into(),
            nodes: [(0, "n1".to_owned()), (1, "n2".to_owned())].into(),
            tables: [(4, (251, weights))].into(),
        }
    }

    #[test]
    fn map_index_journal_is_read_back_unchanged() {
        let storage = MemoryJournal::default();
        let mut journal = IndexJournal::create(storage.clone(), 7, &names());
        journal.node(2, "n3");
        journal.flush();
        let mut expected = names();
        expected.nodes.insert(2, "n3".to_owned());
        assert_eq!(Names::read(&storage, 7), Some(expected));
    }

    #[test]
    fn journal_written_for_other_bpf_maps_is_ignored() {
        let storage = MemoryJournal::default();
        assert_eq!(Names::read(&storage, 7), None);
        IndexJournal::create(storage.clone(), 7, &names());
        assert_eq!(Names::read(&storage, 8), None);
    }

    #[test]
    fn journal_is_transferred_to_new_bpf_maps_that_replace_old_ones() {
        let storage = MemoryJournal::default();
        inherit_journal(storage.clone(), 9, &[7]);
        assert_eq!(Names::read(&storage, 9), None);
        IndexJournal::create(storage.clone(), 7, &names());
        // The second call finds the journal already transferred.
        for _ in 0..2 {
            inherit_journal(storage.clone(), 9, &[8, 7]);
            assert_eq!(Names::read(&storage, 9), Some(names()));
        }
    }

    #[test]
    fn truncated_last_line_of_journal_file_is_ignored() {
        let storage = MemoryJournal::default();
        IndexJournal::create(storage.clone(), 7, &names());
        storage.clone().append(br#"{"node":{"index":5,"na"#).unwrap();
        assert_eq!(Names::read(&storage, 7), Some(names()));
    }

    #[test]
    fn later_journal_line_overrides_earlier_line_for_same_node_or_index() {
        let storage = MemoryJournal::default();
        let mut journal = IndexJournal::create(storage.clone(), 7, &names());
        journal.node(1, "n9");
        journal.node(3, "n1");
        journal.flush();
        let nodes = Names::read(&storage, 7).unwrap().nodes;
        assert_eq!(nodes, [(1, "n9".to_owned()), (3, "n1".to_owned())].into());
    }
}
