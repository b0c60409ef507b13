use std::{io, path::PathBuf, sync::Arc};

use announcer_node::map_sync;
use aya::{BtfError, EbpfError, programs::ProgramError};

use super::kernel;

/// Errors from the datapath's programs, maps and pins.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("announcer was built without its eBPF programs: run `cargo xtask setup`, then build again")]
    NoObject,
    #[error(
        "{path} is not on a BPF file system; mount one with `mount -t bpf bpf {mount}` (in a pod, use a hostPath \
         volume for /sys/fs/bpf), or set --bpffs to another directory"
    )]
    NotBpffs { path: PathBuf, mount: PathBuf },
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error(
        "permission denied for eBPF ({what}); the process needs the capabilities BPF, NET_ADMIN and PERFMON (in a \
         pod, set securityContext.capabilities.add)"
    )]
    NotPermitted { what: String },
    #[error("{what}: {source}")]
    Kernel { what: String, source: anyhow::Error },
    #[error("the kernel rejected the datapath while {what} ({cause}): {}", kernel::remedy())]
    Rejected { what: String, cause: String },
    #[error(
        "the pinned BPF map {path} has {found}, but this version of announcer expects {expected}; run `announcer \
         cleanup` on this node, then restart the agent"
    )]
    Layout { path: PathBuf, found: String, expected: String },
    #[error(
        "announcer {version} (BPF map layout {own}) cannot upgrade the datapath installed by {previous} (layout \
         {layout}): {why}. The old datapath keeps forwarding until --datapath-timeout expires. To keep connections, \
         roll back. Otherwise, run `announcer cleanup` on this node and restart the agent. The cleanup breaks \
         connections to the node's pods",
        version = env!("CARGO_PKG_VERSION")
    )]
    OtherLayout { previous: String, layout: u32, own: u32, why: String },
    #[error("map {map}: {source}")]
    Map { map: &'static str, source: anyhow::Error },
    #[error("cannot add more {of}: the BPF map is full")]
    Full { of: &'static str },
    #[error("interface {link} no longer exists")]
    NoLink { link: String },
    #[error(
        "interface {link} already has an XDP program ({program}) and supports only one; remove that program with \
         `ip link set dev {link} xdp off`, or set --attach-mode auto"
    )]
    LinkTaken { link: String, program: String },
    #[error(
        "interface {link} is a port of {kind} {master}, so its traffic is delivered to {master}; use --interface \
         {master} instead"
    )]
    Port { link: String, kind: String, master: String },
    #[error("cannot attach XDP to interface {link}: {source}")]
    Attach { link: String, source: anyhow::Error },
    #[error("cannot disable rx-vlan-offload on interface {link}, which hides VLAN tags from XDP")]
    VlanOffload { link: String },
    /// The stored error of an earlier attempt to load a program.
    #[error(transparent)]
    Load(Arc<Self>),
    #[error("cannot start the thread that loads the BPF programs: {0}; check the pod's memory and PID limits")]
    LoaderThread(io::Error),
    #[error(
        "cannot attach to {link}: announcer supports at most {most} interfaces per node; select fewer with \
         --interface"
    )]
    TooManyLinks { link: String, most: u32 },
}

impl From<map_sync::Error> for Error {
    fn from(error: map_sync::Error) -> Self {
        match error {
            map_sync::Error::Map { map, source } => Self::Map { map, source: anyhow::Error::from_boxed(source) },
            map_sync::Error::Full { of } => Self::Full { of },
        }
    }
}

impl Error {
    /// Wraps a bpf(2) error. EPERM is reported as a missing capability.
    pub(super) fn of_bpf(what: impl Into<String>, error: impl std::error::Error + Send + Sync + 'static) -> Self {
        let what = what.into();
        if os_error(&error) == Some(libc::EPERM) {
            Self::NotPermitted { what }
        } else {
            Self::Kernel { what, source: error.into() }
        }
    }

    /// Wraps an error from creating the maps or loading a program. Unless the kernel lacks a resource or the process a
    /// capability, the kernel has rejected the datapath, and would do so again.
    pub(super) fn of_load(what: impl Into<String>, error: impl Into<EbpfError>) -> Self {
        let (what, error) = (what.into(), error.into());
        let errno = os_error(&error);
        let cause = match &error {
            EbpfError::ProgramError(ProgramError::LoadError { io_error, verifier_log })
            | EbpfError::BtfError(BtfError::LoadError { io_error, verifier_log }) => {
                let log = verifier_log.to_string();
                tracing::debug!(log, "the verifier failed");
                verifier_error(&log).map_or_else(|| io_error.to_string(), str::to_owned)
            }
            other => other.to_string(),
        };
        match errno {
            Some(libc::EPERM) => Self::NotPermitted { what },
            Some(errno @ (libc::ENOMEM | libc::EAGAIN | libc::EINTR | libc::EMFILE | libc::ENFILE)) => {
                Self::Kernel { what, source: io::Error::from_raw_os_error(errno).into() }
            }
            _ => Self::Rejected { what, cause },
        }
    }

    /// Whether this agent can never load the datapath on this node, so that another attempt is pointless.
    pub(super) fn is_permanent(&self) -> bool {
        matches!(self, Self::Rejected { .. } | Self::NotPermitted { .. } | Self::NoObject)
    }

    /// Builds the error for a pinned map whose key or value size differs from what this version expects. `found` and
    /// `expected` are (key size, value size) in bytes.
    pub(super) fn layout_mismatch(path: PathBuf, found: (usize, usize), expected: (usize, usize)) -> Self {
        let sizes = |(key, value): (usize, usize)| format!("{key}-byte keys and {value}-byte values");
        Self::Layout { path, found: sizes(found), expected: sizes(expected) }
    }

    /// Wraps an error from accessing the named BPF map.
    pub(super) fn of_map(map: &'static str, error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Map { map, source: error.into() }
    }
}

/// Returns the line of a verifier log that states the error: the last one before the statistics.
fn verifier_error(log: &str) -> Option<&str> {
    log.lines().rfind(|line| !line.is_empty() && !line.starts_with("processed "))
}

/// Returns the first errno in an error's source chain.
pub(super) fn os_error(error: &(dyn std::error::Error + 'static)) -> Option<i32> {
    std::iter::successors(Some(error), |error| error.source())
        .find_map(|error| error.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error))
}

#[cfg(test)]
mod tests {
    use aya::maps::MapError;

    use super::*;

    #[test]
    fn lack_of_memory_is_retried_but_rejection_is_not() {
        let failed = |errno| {
            let error = MapError::CreateError { name: "FLOWS".into(), io_error: io::Error::from_raw_os_error(errno) };
            Error::of_load("creating the maps", error)
        };
        assert!(!failed(libc::ENOMEM).is_permanent());
        assert!(failed(libc::EINVAL).is_permanent() && failed(libc::EPERM).is_permanent());
    }

    #[test]
    fn verifier_error_is_last_line_before_statistics() {
        let log = "7: (85) call pc+9\ninvalid mem access\nprocessed 7 insns\n";
        assert_eq!(verifier_error(log), Some("invalid mem access"));
        assert_eq!(verifier_error("processed 0 insns\n"), None);
    }
}
