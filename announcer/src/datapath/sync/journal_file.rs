//! Stores the index journal, which records what each index in the BPF maps refers to, in the run directory. No fsync is
//! needed, because a node crash also destroys the maps.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use announcer_node::map_sync::JournalStorage;

use crate::{datapath::INDEX_JOURNAL, saved_file};

#[derive(Debug)]
pub(super) struct JournalFile {
    path: PathBuf,
    /// The open journal file, or `None` before it is first written and after a failed write. It is kept open so that
    /// appending works even if another process deletes the file.
    file: Option<File>,
}

impl JournalFile {
    pub(super) fn new(run_dir: &Path) -> Self {
        // If the directory cannot be created, writing the journal fails too.
        let _optional = fs::create_dir_all(run_dir);
        Self { path: run_dir.join(INDEX_JOURNAL), file: None }
    }
}

impl JournalStorage for JournalFile {
    fn boot_id(&self) -> String {
        fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
    }

    fn read(&self) -> Vec<u8> {
        fs::read(&self.path).unwrap_or_default()
    }

    fn replace(&mut self, lines: &[u8]) {
        self.file = saved_file::replace(&self.path, lines);
    }

    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        let mut file = self.file.take().ok_or(io::ErrorKind::NotFound)?;
        file.write_all(lines).inspect_err(|error| saved_file::discard(&self.path, error))?;
        self.file = Some(file);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_file_contents_survive_agent_restart() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = dir.path().join("missing");
        let mut journal = JournalFile::new(&run_dir);
        assert_eq!(journal.read(), b"");
        journal.replace(b"old\n");
        journal.replace(b"first\n");
        journal.append(b"second\n").unwrap();
        assert_eq!(JournalFile::new(&run_dir).read(), b"first\nsecond\n");
    }

    #[test]
    fn failed_append_deletes_journal_until_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = JournalFile::new(dir.path());
        journal.replace(b"first\n");
        // Every write to this device fails with ENOSPC.
        journal.file = Some(File::options().write(true).open("/dev/full").unwrap());
        assert!(journal.append(b"second\n").is_err());
        assert!(journal.append(b"third\n").is_err());
        assert!(!journal.path.exists());
        journal.replace(b"all\n");
        journal.append(b"fourth\n").unwrap();
        assert_eq!(journal.read(), b"all\nfourth\n");
    }
}
