//! Attaches the tc ingress program to the host side of pod interfaces. Each BPF link is pinned as
//! `<bpffs>/v8/pod-links/<interface index>`.

use std::{collections::BTreeSet, ffi::CStr, fs, os::fd::AsFd, path::PathBuf};

use announcer_ebpf::abi::program;
use aya::programs::{
    LinkOrder, SchedClassifier, TcAttachType,
    links::{FdLink, PinnedLink},
    tc::TcAttachOptions,
};

use super::{Error, Pins, Sizes, attach::unpin, bpffs::children, load::load, sys};

/// Name of the directory that holds the pins for pod interfaces.
pub(super) const DIRECTORY: &str = "pod-links";

fn directory(pins: &Pins) -> PathBuf {
    pins.map(DIRECTORY)
}

fn pin(pins: &Pins, index: u32) -> PathBuf {
    directory(pins).join(index.to_string())
}

/// Returns the indices of all pod interfaces that have a pinned BPF link, including deleted interfaces.
#[must_use]
pub fn pinned(pins: &Pins) -> BTreeSet<u32> {
    let entries = fs::read_dir(directory(pins)).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// Detaches the program from a pod interface and removes the pin.
///
/// # Errors
/// Fails if the pin cannot be removed.
pub fn detach(pins: &Pins, index: u32) -> Result<(), Error> {
    unpin(&pin(pins, index)).map(drop)
}

/// Moves the pinned BPF links of pod interfaces from one BPF map layout version to another. Their programs keep marking
/// packets, using the old maps, until [`attach`] replaces them.
pub(super) fn move_pins(from: &Pins, to: &Pins) -> Result<(), Error> {
    let dir = directory(to);
    for pin in children(&directory(from))? {
        let Some(name) = pin.file_name() else { continue };
        let target = dir.join(name);
        if target.exists() {
            unpin(&pin)?;
            continue;
        }
        let moved = fs::create_dir_all(&dir).and_then(|()| fs::rename(&pin, &target));
        moved.map_err(|source| Error::File { path: target, source })?;
    }
    Ok(())
}

/// The attach result for each interface, paired with its ifindex.
pub type LinkResults = Vec<(u32, Result<(), Error>)>;

/// Attaches the pod ingress program at the head of each interface's tcx chain, or replaces the program from a previous
/// agent run. The program sets the bits of `mark` in the packet mark.
pub fn attach(pins: &Pins, sizes: Sizes, mark: u32, interfaces: &[u32]) -> LinkResults {
    if interfaces.is_empty() {
        return Vec::new();
    }
    let dir = directory(pins);
    let attach_all = || -> Result<LinkResults, Error> {
        fs::create_dir_all(&dir).map_err(|source| Error::File { path: dir.clone(), source })?;
        let mut object = load(pins, sizes, &[("MARK", mark)])?;
        let missing = || Error::Kernel {
            what: format!("program {}", program::POD_INGRESS),
            source: anyhow::anyhow!("not found in the eBPF object"),
        };
        let program: &mut SchedClassifier =
            object.program_mut(program::POD_INGRESS).and_then(|program| program.try_into().ok()).ok_or_else(missing)?;
        program.load().map_err(|error| Error::of_bpf(format!("loading program {}", program::POD_INGRESS), error))?;
        Ok(interfaces.iter().map(|index| (*index, attach_program(program, pins, *index))).collect())
    };
    // An error before the first interface concerns all of them and is reported once.
    attach_all().unwrap_or_else(|error| vec![(interfaces[0], Err(error))])
}

fn attach_program(program: &mut SchedClassifier, pins: &Pins, index: u32) -> Result<(), Error> {
    let pin = pin(pins, index);
    if let Ok(found) = sys::open_pin(&pin) {
        let attached = sys::link_ifindex(found.as_fd()).is_ok_and(|attached| attached == index);
        let link = PinnedLink::from_pin(&pin).ok().map(FdLink::from).and_then(|link| link.try_into().ok());
        if let Some(link) = link.filter(|_| attached)
            && program.attach_to_link(link).is_ok()
        {
            return Ok(());
        }
        unpin(&pin)?;
    }
    let attaching = "attaching to tcx ingress";
    let options = TcAttachOptions::TcxOrder(LinkOrder::first());
    let id = program
        .attach_with_options(&interface_name(index), TcAttachType::Ingress, options)
        .map_err(|error| Error::of_bpf(attaching, error))?;
    let attached: FdLink = program
        .take_link(id)
        .map_err(|error| Error::of_bpf(attaching, error))?
        .try_into()
        .map_err(|error| Error::of_bpf(attaching, error))?;
    attached.pin(&pin).map_err(|error| Error::of_bpf(format!("pinning {}", pin.display()), error))?;
    Ok(())
}

/// Returns an interface's name, or `interface <index>` if the interface no longer exists.
#[must_use]
pub fn interface_name(index: u32) -> String {
    let mut name = [0; libc::IF_NAMESIZE];
    // SAFETY: the buffer is as large as the call requires.
    let found = unsafe { libc::if_indextoname(index, name.as_mut_ptr()) };
    if found.is_null() {
        return format!("interface {index}");
    }
    // SAFETY: the call has written a NUL-terminated string into the buffer.
    unsafe { CStr::from_ptr(name.as_ptr()) }.to_string_lossy().into_owned()
}
