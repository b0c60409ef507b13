//! Stores the index journal, which records what each index in the BPF maps refers to, in the run directory. No fsync is
//! needed, because a node crash also destroys the maps.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use announcer_node::map_sync::{Error, JournalStorage};

use crate::datapath::INDEX_JOURNAL;

#[derive(Debug)]
pub(super) struct JournalFile {
    run_dir: PathBuf,
    /// The open journal file, or `None` until the journal is first rewritten. It is kept open so that appending works
    /// even if the file is deleted.
    file: Option<File>,
}

impl JournalFile {
    pub(super) fn new(run_dir: &Path) -> Self {
        Self { run_dir: run_dir.to_owned(), file: None }
    }

    fn path(&self) -> PathBuf {
        self.run_dir.join(INDEX_JOURNAL)
    }
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Journal { path: path.to_owned(), source }
}

impl JournalStorage for JournalFile {
    fn boot_id(&self) -> String {
        fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
    }

    fn read(&self) -> Result<Vec<u8>, Error> {
        match fs::read(self.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            read => read.map_err(failed(&self.path())),
        }
    }

    fn replace(&mut self, lines: &[u8]) -> Result<(), Error> {
        fs::create_dir_all(&self.run_dir).map_err(failed(&self.run_dir))?;
        let new = self.run_dir.join(format!("{INDEX_JOURNAL}.new"));
        let mut file = File::create(&new).map_err(failed(&new))?;
        file.write_all(lines).map_err(failed(&new))?;
        fs::rename(&new, self.path()).map_err(failed(&self.path()))?;
        self.file = Some(file);
        Ok(())
    }

    fn append(&mut self, lines: &[u8]) -> Result<(), Error> {
        let file = self.file.as_mut().ok_or_else(|| io::ErrorKind::NotFound.into());
        file.and_then(|file| file.write_all(lines)).map_err(failed(&self.path()))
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
        assert_eq!(journal.read().unwrap(), b"");
        journal.replace(b"old\n").unwrap();
        journal.replace(b"first\n").unwrap();
        journal.append(b"second\n").unwrap();
        assert_eq!(JournalFile::new(&run_dir).read().unwrap(), b"first\nsecond\n");
    }
}
