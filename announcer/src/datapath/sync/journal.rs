//! The index journal, which maps the indices used in the BPF maps to interfaces, nodes and tables. It is kept in the
//! run directory, so that a restarted agent can interpret the maps that it adopts.
//!
//! Each line is a JSON value. A line is written before the maps use its index, and the last line for an index wins, so
//! a crash in between is harmless. A truncated line can only be the last one, and is ignored. The first line identifies
//! the maps, so the journal is discarded after a reboot or cleanup.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
};

use announcer_core::{forwarding::maglev::Weights, state::AttachMode};
use serde::{Deserialize, Serialize};

use crate::datapath::{Error, INDEX_JOURNAL};

/// Maximum number of obsolete lines in the journal file before it is compacted.
const SLACK: usize = 4_096;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Line {
    /// The kernel's map ID, and the boot ID for which that ID is valid.
    Maps {
        id: u32,
        boot: String,
    },
    Link {
        slot: u32,
        name: String,
        mode: Option<AttachMode>,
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
    /// Interface names and attach modes, keyed by interface slot.
    pub(super) links: BTreeMap<u32, (String, Option<AttachMode>)>,
    /// Node names, keyed by node index.
    pub(super) nodes: BTreeMap<u16, String>,
    /// Size and node weights of each Maglev table, keyed by the table's first slot.
    pub(super) tables: BTreeMap<u32, (u32, Weights)>,
}

/// The open index journal: a file that records which interface, node or Maglev table each BPF map index refers to.
#[derive(Debug)]
pub(super) struct IndexJournal {
    path: PathBuf,
    file: File,
    pending: Vec<u8>,
    /// Number of lines in the journal file.
    lines: usize,
}

impl IndexJournal {
    /// Reads the index journal for the maps with ID `id`. Returns `None` if the journal is missing or belongs to other
    /// maps.
    pub(super) fn read(run_dir: &Path, id: u32) -> Result<Option<Names>, Error> {
        let path = run_dir.join(INDEX_JOURNAL);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
                return Ok(None);
            }
            Err(source) => return Err(Error::File { path, source }),
        };
        let mut lines = text.lines().map_while(|line| serde_json::from_str(line).ok());
        let ours = Line::Maps { id, boot: boot() };
        match (lines.next(), ours) {
            (Some(Line::Maps { id, boot }), Line::Maps { id: our_id, boot: our_boot })
                if (id, &boot) == (our_id, &our_boot) => {}
            _ => return Ok(None),
        }
        let mut names = Names::default();
        for line in lines {
            match line {
                Line::Maps { .. } => {}
                Line::Link { slot, name, mode } => _ = names.links.insert(slot, (name, mode)),
                Line::Node { index, name } => {
                    names.nodes.retain(|_, other| *other != name);
                    names.nodes.insert(index, name);
                }
                Line::Table { base, rows, weights } => {
                    names.tables.insert(base, (rows, weights.into_iter().collect()));
                }
            }
        }
        Ok(Some(names))
    }

    /// Transfers the index journal from the previous BPF maps, whose IDs are `others`, to the maps with ID `id`, which
    /// use the same indices. Does nothing if `id` already has a journal or none of `others` has one.
    pub(super) fn inherit(run_dir: &Path, id: u32, others: &[u32]) -> Result<(), Error> {
        for of in [id].iter().chain(others) {
            if let Some(names) = Self::read(run_dir, *of)? {
                return if *of == id { Ok(()) } else { Self::create(run_dir, id, &names).map(drop) };
            }
        }
        Ok(())
    }

    /// Atomically replaces the journal with a new one that contains `names`.
    pub(super) fn create(run_dir: &Path, id: u32, names: &Names) -> Result<Self, Error> {
        fs::create_dir_all(run_dir).map_err(|source| Error::File { path: run_dir.to_owned(), source })?;
        let (path, new) = (run_dir.join(INDEX_JOURNAL), run_dir.join(format!("{INDEX_JOURNAL}.new")));
        let failed = |source| Error::File { path: new.clone(), source };
        let file = File::create(&new).map_err(failed)?;
        let mut journal = Self { path: path.clone(), file, pending: Vec::new(), lines: 0 };
        journal.add(&Line::Maps { id, boot: boot() });
        for (slot, (name, mode)) in &names.links {
            journal.link(*slot, name, *mode);
        }
        for (index, name) in &names.nodes {
            journal.node(*index, name);
        }
        for (base, (rows, weights)) in &names.tables {
            journal.table(*base, *rows, weights);
        }
        journal.flush()?;
        fs::rename(&new, &path).map_err(|source| Error::File { path: path.clone(), source })?;
        journal.file =
            OpenOptions::new().append(true).open(&path).map_err(|source| Error::File { path: path.clone(), source })?;
        Ok(journal)
    }

    pub(super) fn link(&mut self, slot: u32, name: &str, mode: Option<AttachMode>) {
        self.add(&Line::Link { slot, name: name.to_owned(), mode });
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

    /// Whether the journal has enough obsolete lines to need compaction. `in_use` is the number of live entries.
    pub(super) fn has_outgrown(&self, in_use: usize) -> bool {
        self.lines > 2 * in_use + SLACK
    }

    /// Writes the pending lines to the journal file. No fsync is needed, because a node crash also destroys the maps.
    pub(super) fn flush(&mut self) -> Result<(), Error> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let pending = std::mem::take(&mut self.pending);
        self.file.write_all(&pending).map_err(|source| Error::File { path: self.path.clone(), source })
    }
}

/// Returns the kernel's boot ID, or an empty string if it is unavailable.
fn boot() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> Names {
        let weights: Weights = [("n1", 1), ("n2", 3)].into_iter().collect();
        Names {
            links: [(0, ("eth0".to_owned(), Some(AttachMode::Native)))].into(),
            nodes: [(0, "n1".to_owned()), (1, "n2".to_owned())].into(),
            tables: [(4, (251, weights))].into(),
        }
    }

    #[test]
    fn journal_entries_are_read_back_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = IndexJournal::create(dir.path(), 7, &names()).unwrap();
        journal.node(2, "n3");
        journal.flush().unwrap();
        let mut expected = names();
        expected.nodes.insert(2, "n3".to_owned());
        assert_eq!(IndexJournal::read(dir.path(), 7).unwrap(), Some(expected));
    }

    #[test]
    fn journal_written_for_other_bpf_maps_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(IndexJournal::read(dir.path(), 7).unwrap(), None);
        IndexJournal::create(dir.path(), 7, &names()).unwrap();
        assert_eq!(IndexJournal::read(dir.path(), 8).unwrap(), None);
    }

    #[test]
    fn replacement_bpf_maps_inherit_journal_of_old_maps() {
        let dir = tempfile::tempdir().unwrap();
        IndexJournal::inherit(dir.path(), 9, &[7]).unwrap();
        assert_eq!(IndexJournal::read(dir.path(), 9).unwrap(), None);
        IndexJournal::create(dir.path(), 7, &names()).unwrap();
        // The second time it is there already.
        for _ in 0..2 {
            IndexJournal::inherit(dir.path(), 9, &[8, 7]).unwrap();
            assert_eq!(IndexJournal::read(dir.path(), 9).unwrap(), Some(names()));
        }
    }

    #[test]
    fn truncated_journal_line_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        IndexJournal::create(dir.path(), 7, &names()).unwrap();
        let mut file = OpenOptions::new().append(true).open(dir.path().join(INDEX_JOURNAL)).unwrap();
        file.write_all(br#"{"node":{"index":5,"na"#).unwrap();
        assert_eq!(IndexJournal::read(dir.path(), 7).unwrap(), Some(names()));
    }

    #[test]
    fn later_journal_line_overrides_earlier_node_index() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = IndexJournal::create(dir.path(), 7, &names()).unwrap();
        journal.node(1, "n9");
        journal.node(3, "n1");
        journal.flush().unwrap();
        let nodes = IndexJournal::read(dir.path(), 7).unwrap().unwrap().nodes;
        assert_eq!(nodes, [(1, "n9".to_owned()), (3, "n1".to_owned())].into());
    }
}
