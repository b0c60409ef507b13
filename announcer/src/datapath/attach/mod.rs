//! Attaches the datapath to an interface, and replaces an earlier run's programs without interrupting traffic.
//!
//! Replies are translated at tc egress. Incoming frames are handled by the same code at two hooks:
//!
//! - Native XDP, which is the cheapest. It defers what it cannot handle to tc: frames with partial checksums, tunnelled
//!   replies, and priority-tagged frames (VLAN 0).
//! - tc ingress, which handles the rest. It also hides node-to-node frames from later programs, such as Cilium's.
//!   Packets delivered by XDP are already addressed to a pod, so none is processed twice.
//!
//! Without XDP, tc ingress handles everything. [`hook_selection`] decides whether an interface uses XDP. Generic XDP is
//! used only on request, because it disables GRO for all of the node's traffic.

mod interface;
mod plan;
mod programs;
mod removal;
pub mod reply_link;
mod rtnetlink;
mod tc;
pub(super) mod upgrade;
mod vlan_offload;
mod xdp;

use std::{
    io,
    os::fd::AsFd,
    path::{Path, PathBuf},
};

use announcer_core::{
    hook_selection::{self, DeviceClass, Preference},
    state::{AttachMode, Link},
};
use aya::programs::links::{FdLink, PinnedLink};
use tracing::info;

use self::{
    interface::{Interface, index_of},
    removal::LoweredMtu,
    tc::Hook,
};
pub(super) use self::{plan::Plan, programs::Loader};
pub use self::{
    plan::{Attached, XdpProgram},
    programs::Programs,
};
use super::{Error, Pins, error::os_error, sys};

/// The hook to attach the datapath to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum ModeSetting {
    /// Native XDP on NICs whose link stays up while it is attached, otherwise tc.
    #[default]
    Auto,
    /// Native XDP on physical NICs that support it, otherwise tc. Most NICs then reset their link after every boot.
    PreferXdp,
    /// Native (driver) XDP only.
    Native,
    /// Generic XDP, which works with any driver.
    Generic,
    /// tc ingress, with tcx if the kernel supports it, otherwise with clsact.
    Tc,
    /// tc ingress with a tcx link (requires Linux 6.6).
    Tcx,
    /// tc ingress with a clsact filter, or with tcx if other tcx programs would run before the filter.
    Clsact,
}

impl ModeSetting {
    fn preference(self) -> Preference {
        match self {
            Self::Auto => Preference::Auto,
            Self::PreferXdp => Preference::PreferXdp,
            Self::Native | Self::Generic => Preference::Forced(hook_selection::Hook::Xdp),
            Self::Tc | Self::Tcx | Self::Clsact => Preference::Forced(hook_selection::Hook::Tc),
        }
    }

    /// Returns the mode in which XDP is attached. Drivers without multi-buffer support accept the multi-buffer program
    /// too, but limit the MTU.
    fn xdp_mode(self) -> AttachMode {
        if self == Self::Generic { AttachMode::Generic } else { AttachMode::NativeFrags }
    }
}

/// Whether this thread's network namespace has an interface with this name.
#[must_use]
pub fn has_link(name: &str) -> bool {
    index_of(name).is_some()
}

/// Whether the XDP program pinned in `dir` runs in native mode on a physical NIC. Detaching such a program may take the
/// NIC's link down for several seconds.
pub(super) fn has_xdp_on_physical_nic(link: &str, dir: &Path) -> bool {
    let Some(Ok(interface)) = index_of(link).map(Interface::read) else { return false };
    xdp_pin(dir).exists() && interface.has_native_xdp() && interface.devices(link).iter().any(DeviceClass::is_physical)
}

/// Whether the datapath is still attached to the interface in the way that `attached` describes. Another process may
/// have detached the BPF programs, removed their pins, or attached its own ahead of them.
#[must_use]
pub fn is_in_place(pins: &Pins, link: &str, attached: &Attached) -> bool {
    let (dir, index) = (pins.link(link), attached.ifindex());
    (!attached.mode.is_xdp() || is_attached_to(&xdp_pin(&dir), index))
        && Hook::ALL.into_iter().all(|hook| tc::is_in_place(hook, index, &dir))
}

/// Whether Cilium's program is on the interface's tc ingress hook.
///
/// Reading the name of a tcx program needs `CAP_SYS_ADMIN`, so Cilium's is identified by its pinned link. If Cilium's
/// pins are not visible, any program other than announcer's counts.
#[must_use]
pub fn has_cilium_program(pins: &Pins, link: &str, attached: &Attached) -> bool {
    let index = attached.ifindex();
    let has_tcx_link = match pins.cilium_link(link) {
        Some(pin) => is_attached_to(&pin, index),
        None => tc::has_foreign_link(Hook::Ingress, index, &pins.link(link)),
    };
    has_tcx_link || tc::has_filter(Hook::Ingress, index, "cil_from_netdev")
}

/// Whether a pinned BPF link is attached to the interface with this index.
fn is_attached_to(pin: &Path, index: u32) -> bool {
    sys::open_pin(pin).and_then(|link| sys::link_ifindex(link.as_fd())).is_ok_and(|attached| attached == index)
}

/// Detaches the datapath from an interface. Ingress is detached first, which stops forwarding.
///
/// # Errors
/// Fails if a pin cannot be removed.
pub fn detach(pins: &Pins, link: &str) -> Result<(), Error> {
    let dir = pins.link(link);
    tc::leave_egress_filter(&dir, &pins.reply_link(link))?;
    detach_all(pins.layout(), link, &dir)?;
    match std::fs::remove_dir(&dir) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(Error::File { path: dir, source }),
        _ => Ok(()),
    }
}

/// Detaches all programs that are pinned in `dir`, and returns the paths of the removed pins.
///
/// `dir` is the interface's pin directory for version `layout` of the BPF map layout.
pub(super) fn detach_all(layout: u32, link: &str, dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let existing = |pins: Vec<PathBuf>| -> Vec<PathBuf> { pins.into_iter().filter(|pin| pin.exists()).collect() };
    let mut removed = existing(vec![xdp_pin(dir)]);
    xdp::detach(link, dir)?;
    for hook in Hook::ALL {
        removed.extend(existing(vec![hook.link_pin(dir), hook.filter_pin(dir)]));
        tc::remove_of_layout(layout, hook, link, dir)?;
    }
    Ok(removed)
}

/// Returns the ifindex that the ingress program of a previous agent run is attached to, if any.
#[must_use]
pub fn attached_ifindex(pins: &Pins, link: &str) -> Option<u32> {
    let dir = pins.link(link);
    let by_link = [xdp_pin(&dir), Hook::Ingress.link_pin(&dir)].into_iter().find_map(|pin| {
        let pinned = sys::open_pin(&pin).ok()?;
        sys::link_ifindex(pinned.as_fd()).ok().filter(|index| *index != 0)
    });
    // A filter's pin does not identify the interface. Assume it is the one that currently has this name.
    by_link.or_else(|| Hook::Ingress.filter_pin(&dir).exists().then(|| index_of(link)).flatten())
}

fn xdp_pin(dir: &Path) -> PathBuf {
    dir.join("xdp")
}

fn has_ingress(dir: &Path) -> bool {
    [xdp_pin(dir), Hook::Ingress.link_pin(dir), Hook::Ingress.filter_pin(dir)].iter().any(|pin| pin.exists())
}

/// Detaches a pinned BPF link and removes its pin. Returns whether the pin existed.
///
/// # Errors
/// Fails if the pin cannot be removed.
pub(super) fn unpin(pin: &Path) -> Result<bool, Error> {
    // Removing the pin detaches the link only if no process holds a reference to it.
    if let Ok(link) = sys::open_pin(pin) {
        let _lowered_mtu = sys::xdp_ifindex(link.as_fd()).ok().flatten().and_then(LoweredMtu::for_removal);
        let _fails_if_interface_is_gone: io::Result<()> = sys::detach_link(link.as_fd());
    }
    match std::fs::remove_file(pin) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(source) => Err(Error::File { path: pin.to_owned(), source }),
    }
}

/// Returns the BPF link pinned at `pin` if it is attached to `ifindex`.
///
/// Otherwise, the BPF link is stale because its interface was deleted or renamed. In that case, removes the BPF link
/// and returns `None`.
fn adopt_pinned(pin: &Path, ifindex: u32) -> Result<Option<FdLink>, Error> {
    let Ok(found) = sys::open_pin(pin) else { return Ok(None) };
    match sys::link_ifindex(found.as_fd()) {
        Ok(attached) if attached == ifindex => Ok(PinnedLink::from_pin(pin).ok().map(FdLink::from)),
        other => {
            info!(
                pin = %pin.display(),
                attached_to = ?other.ok(),
                "removing a stale pinned BPF link that is not attached to this interface"
            );
            drop(found);
            unpin(pin)?;
            Ok(None)
        }
    }
}

/// Maps the error to [`Error::NoLink`] if the interface no longer exists.
fn no_link(link: &Link, error: Error) -> Error {
    let gone = match &error {
        Error::Kernel { source, .. } => os_error(source.as_ref()) == Some(libc::ENODEV),
        _ => false,
    };
    if gone { Error::NoLink { link: link.name.clone() } } else { error }
}
