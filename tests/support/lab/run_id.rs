use std::{fmt, path::PathBuf, str::FromStr};

/// Identifies a lab on this machine by the PID of the owning process and a number assigned by that process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId {
    owner: u32,
    number: u32,
}

impl RunId {
    #[must_use]
    pub fn new(owner: u32, number: u32) -> Self {
        Self { owner, number }
    }

    /// Returns the PID of the process responsible for removing this lab. After that process exits, any process may
    /// remove the lab.
    #[must_use]
    pub fn owner(self) -> u32 {
        self.owner
    }

    #[must_use]
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Returns the name of this lab's network namespace for `part`, such as `lan`, `n1`, `p1` or `c1`.
    #[must_use]
    pub fn namespace(self, part: &str) -> String {
        format!("an{self}-{part}")
    }

    /// The directory for the lab's files. [`create_directory`](super::reaper::create_directory) creates it.
    #[must_use]
    pub fn directory(self) -> PathBuf {
        PathBuf::from(format!("{}/{self}", super::reaper::STATE))
    }

    /// Returns the lab's directory in the BPF file system, which has one subdirectory per node.
    #[must_use]
    pub fn bpffs(self) -> PathBuf {
        PathBuf::from(format!("{}{self}", super::reaper::PINS))
    }

    /// Parses the run ID from a namespace name. Returns `None` if the namespace does not belong to a lab.
    #[must_use]
    pub fn of_namespace(name: &str) -> Option<Self> {
        name.strip_prefix("an")?.split_once('-')?.0.parse().ok()
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.owner, self.number)
    }
}

/// The error for a string that is not a run ID.
#[derive(Debug)]
pub struct NoRunId(String);

impl fmt::Display for NoRunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is not a run id (like 4711x1)", self.0)
    }
}

impl std::error::Error for NoRunId {}

impl FromStr for RunId {
    type Err = NoRunId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.split_once('x')
            .and_then(|(owner, number)| Some(Self::new(owner.parse().ok()?, number.parse().ok()?)))
            .ok_or_else(|| NoRunId(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_id_is_parsed_from_namespace_name() {
        let run = RunId::new(4711, 3);
        assert_eq!(RunId::of_namespace(&run.namespace("n1")), Some(run));
        for foreign in ["an-n1", "announcer", "an12-n1", "cni-1", "an1x2"] {
            assert_eq!(RunId::of_namespace(foreign), None, "{foreign}");
        }
    }
}
