//! Builds the paths of announcer's BPF pins, and verifies that they are on a BPF file system.

use std::{
    ffi::CString,
    fs, io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use announcer_ebpf::abi::LAYOUT_VERSION;

use super::Error;

/// `BPF_FS_MAGIC` of <linux/magic.h>.
const BPF_FS_MAGIC: u64 = 0xCAFE_4A11;

/// Name of a marker directory that exists while the pins of a BPF map layout version are being created or removed, and
/// are therefore incomplete.
const UNFINISHED: &str = "unfinished";

/// The paths of the pinned maps and BPF links of one BPF map layout version: `<bpffs>/v16/<MAP>` and
/// `<bpffs>/v16/links/<interface>/{xdp,egress}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pins {
    root: PathBuf,
    layout: u32,
}

impl Pins {
    /// Returns the pin paths of the current BPF map layout version under `bpffs`. The directory need not exist yet.
    #[must_use]
    pub fn new(bpffs: &Path) -> Self {
        Self { root: bpffs.join(format!("v{LAYOUT_VERSION}")), layout: LAYOUT_VERSION }
    }

    /// Lists all BPF map layout versions that have pins under `bpffs`, in ascending order.
    ///
    /// # Errors
    /// Fails if the directory exists but cannot be read.
    pub(super) fn all(bpffs: &Path) -> Result<Vec<Self>, Error> {
        let mut all: Vec<Self> = children(bpffs)?
            .into_iter()
            .filter_map(|root| {
                // `v1`, `v2`, …
                let version = root.file_name()?.to_str()?.strip_prefix('v')?;
                let layout = version.bytes().all(|b| b.is_ascii_digit()).then(|| version.parse().ok())??;
                root.is_dir().then_some(Self { root, layout })
            })
            .collect();
        all.sort_by_key(|pins| pins.layout);
        Ok(all)
    }

    /// The root pin directory of this BPF map layout version.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// The BPF map layout version that these pins belong to.
    pub(super) fn layout(&self) -> u32 {
        self.layout
    }

    /// Whether any interface has pinned programs.
    ///
    /// # Errors
    /// Fails if a directory cannot be read.
    pub(super) fn has_programs(&self) -> Result<bool, Error> {
        let pins = children(&self.links())?.iter().map(|link| children(link)).collect::<Result<Vec<_>, _>>()?;
        Ok(pins.iter().any(|pins| !pins.is_empty()))
    }

    /// Whether the pins are marked as incomplete because their creation or removal has not finished. Incomplete pins
    /// must not be used.
    pub(super) fn is_unfinished(&self) -> bool {
        self.root.join(UNFINISHED).is_dir()
    }

    /// Atomically sets or clears the marker that flags the pins as incomplete.
    ///
    /// # Errors
    /// Fails if the marker directory cannot be created or removed.
    pub(super) fn set_unfinished(&self, unfinished: bool) -> Result<(), Error> {
        let mark = self.root.join(UNFINISHED);
        let result = if unfinished { fs::create_dir_all(&mark) } else { fs::remove_dir(&mark) };
        match result {
            Err(error) if !unfinished && error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(|source| Error::File { path: mark, source }),
        }
    }

    /// Creates the pin directories, after checking that they are on a BPF file system.
    ///
    /// # Errors
    /// Returns [`Error::NotBpffs`] if the path is not on a BPF file system, or [`Error::File`] if a directory cannot be
    /// created.
    pub fn create(&self) -> Result<(), Error> {
        let links = self.links();
        let existing = existing_ancestor(&links);
        if !is_bpffs(existing).map_err(|source| Error::File { path: existing.to_owned(), source })? {
            let default_mount = Path::new("/sys/fs/bpf");
            let bpffs = self.root.parent().unwrap_or(&self.root);
            let mount = if self.root.starts_with(default_mount) { default_mount } else { bpffs };
            return Err(Error::NotBpffs { path: bpffs.to_owned(), mount: mount.to_owned() });
        }
        fs::create_dir_all(&links).map_err(|source| Error::File { path: links, source })
    }

    #[must_use]
    pub fn map(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    #[must_use]
    pub fn links(&self) -> PathBuf {
        self.root.join("links")
    }

    /// The directory in which an interface's BPF links are pinned.
    #[must_use]
    pub fn link(&self, interface: &str) -> PathBuf {
        self.links().join(encoded(interface))
    }

    /// The path at which Cilium pins its tcx link for an interface's ingress (`pkg/datapath/loader/paths.go`), or
    /// `None` if no parent directory has pins of Cilium.
    ///
    /// Cilium creates its own directory only with its first link, so one of its maps counts as well.
    pub(super) fn cilium_link(&self, interface: &str) -> Option<PathBuf> {
        let has_cilium = |dir: &&Path| dir.join("cilium").exists() || dir.join("tc/globals/cilium_metrics").exists();
        let mount = self.root.ancestors().find(has_cilium)?;
        Some(mount.join(format!("cilium/devices/{}/links/cil_from_netdev", interface.replace('.', "-"))))
    }

    /// The parent directory of the pins for interfaces that carry only replies to clients.
    pub(super) fn reply_links_dir(&self) -> PathBuf {
        self.root.join("reply-links")
    }

    /// The pin directory for an interface that carries only replies to clients.
    pub(super) fn reply_link(&self, interface: &str) -> PathBuf {
        self.reply_links_dir().join(encoded(interface))
    }

    /// Lists the name and pin directory of each interface that carries only replies to clients.
    pub(super) fn reply_links(&self) -> Result<Vec<(String, PathBuf)>, Error> {
        let dirs = children(&self.reply_links_dir())?.into_iter();
        Ok(dirs.filter_map(|dir| Some((decoded(&dir.file_name()?.to_string_lossy()), dir))).collect())
    }

    /// Interfaces that have a pin directory.
    ///
    /// # Errors
    /// Fails if the parent directory exists but cannot be read.
    pub fn interfaces(&self) -> Result<Vec<String>, Error> {
        let names = children(&self.links())?.into_iter();
        Ok(names.filter_map(|path| Some(decoded(&path.file_name()?.to_string_lossy()))).collect())
    }
}

/// Lists a directory's entries in sorted order. A missing directory yields an empty list.
pub(super) fn children(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    match fs::read_dir(dir) {
        Ok(entries) => {
            let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
            paths.sort();
            Ok(paths)
        }
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(Vec::new()),
        Err(source) => Err(Error::File { path: dir.to_owned(), source }),
    }
}

/// Escapes an interface name for use as a file name. VLAN interface names contain dots, which bpffs does not allow.
fn encoded(interface: &str) -> String {
    interface.replace('%', "%25").replace('.', "%2E")
}

pub(super) fn decoded(name: &str) -> String {
    name.replace("%2E", ".").replace("%25", "%")
}

/// Whether a path is on a BPF file system.
///
/// # Errors
/// Fails if statfs(2) fails.
pub(super) fn is_bpffs(path: &Path) -> io::Result<bool> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut stat = std::mem::MaybeUninit::<libc::statfs>::uninit();
    // SAFETY: `path` is NUL-terminated, and `stat` is large enough for the result.
    if unsafe { libc::statfs(path.as_ptr(), stat.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call succeeded, so stat is filled.
    let kind = unsafe { stat.assume_init() }.f_type;
    // The field's type and sign differ between architectures; the magic is its low 32 bits.
    Ok(kind as u64 & 0xFFFF_FFFF == BPF_FS_MAGIC)
}

/// Returns the directory `path` or, if that does not exist, the directory under which it would be created.
fn existing_ancestor(path: &Path) -> &Path {
    path.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("/"))
}

/// Returns whether it is certain that no datapath is attached on this node: `bpffs` is on a BPF file system, and no
/// layout version has a program pinned there.
#[must_use]
pub fn is_absent(bpffs: &Path) -> bool {
    let is_unused = |pins: &Pins| pins.has_programs().is_ok_and(|has_programs| !has_programs);
    is_bpffs(existing_ancestor(bpffs)).unwrap_or(false)
        && Pins::all(bpffs).is_ok_and(|layouts| layouts.iter().all(is_unused))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_bpffs_directory_is_rejected_with_mount_hint() {
        let dir = tempfile::tempdir().unwrap();
        let bpffs = dir.path().join("bpf/announcer");
        let error = Pins::new(&bpffs).create().unwrap_err();
        let message = error.to_string();
        assert!(message.contains(&format!("mount -t bpf bpf {}", bpffs.display())), "{message}");
        assert!(!bpffs.exists(), "nothing is created before the check");
    }

    #[test]
    fn dots_in_interface_names_are_escaped_in_pin_paths() {
        let pins = Pins::new(Path::new("/sys/fs/bpf/announcer"));
        assert_eq!(pins.link("eth0.100"), Path::new("/sys/fs/bpf/announcer/v16/links/eth0%2E100"));
        assert_eq!(decoded(&encoded("a%2E.b")), "a%2E.b");
    }

    #[test]
    fn cilium_link_path_is_known_once_cilium_has_any_pin() {
        for first_pin in ["tc/globals/cilium_metrics", "cilium/socketlb"] {
            let mount = tempfile::tempdir().unwrap();
            let pins = Pins::new(&mount.path().join("lb/announcer"));
            fs::create_dir_all(mount.path().join("tc/globals/other_map")).unwrap();
            assert_eq!(pins.cilium_link("eth0.100"), None);
            fs::create_dir_all(mount.path().join(first_pin)).unwrap();
            let expected = mount.path().join("cilium/devices/eth0-100/links/cil_from_netdev");
            assert_eq!(pins.cilium_link("eth0.100"), Some(expected));
        }
    }

    #[test]
    fn lists_versioned_pin_directories_in_order_and_ignores_other_entries() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["v10", "v2", "v", "v2x", "maps"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        fs::write(dir.path().join("v7"), "").unwrap();
        let found = Pins::all(dir.path()).unwrap();
        assert_eq!(found.iter().map(Pins::layout).collect::<Vec<_>>(), [2, 10]);
        assert_eq!(Pins::all(&dir.path().join("none")).unwrap(), []);
    }

    #[test]
    fn marking_bpffs_directory_as_incomplete_or_complete_is_idempotent() {
        let dir = tempfile::tempdir().unwrap();
        let pins = Pins::new(dir.path());
        assert!(!pins.is_unfinished());
        pins.set_unfinished(true).unwrap();
        pins.set_unfinished(true).unwrap();
        assert!(pins.is_unfinished());
        pins.set_unfinished(false).unwrap();
        pins.set_unfinished(false).unwrap();
        assert!(!pins.is_unfinished() && pins.root().is_dir());
    }
}
