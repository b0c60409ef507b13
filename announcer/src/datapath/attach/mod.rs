//! Attaches the datapath to an interface, and replaces an earlier run's programs without interrupting traffic.
//!
//! Replies are translated at tc egress. Incoming frames are handled by the same code at two hooks:
//!
//! - Native XDP, which is the cheapest. It defers what it cannot handle to tc: frames with partial checksums, tunnelled
//!   replies, and priority-tagged frames (VLAN 0).
//! - tc ingress, which handles the rest. It also hides node-to-node frames from later programs, such as Cilium's.
//!   Packets delivered by XDP are already addressed to a pod, so none is processed twice.
//!
//! tc ingress handles everything if XDP is unsupported, is used by another program, or would not see the interface's
//! VLAN tags. Generic XDP is used only on request, because it disables GRO for all of the node's traffic.

mod interface;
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

use announcer_core::state::{AttachMode, Link};
use aya::programs::links::{FdLink, PinnedLink};
use tracing::info;

use self::{
    interface::{Interface, describe_program, index_of, name_of},
    removal::LoweredMtu,
    tc::Hook,
};
use super::{Error, Pins, device::may_have_partial_checksums, error::os_error, packet_log, sys};

/// The hook to attach the datapath to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ModeSetting {
    /// Native XDP if the driver supports it, otherwise tc.
    #[default]
    Auto,
    /// Native (driver) XDP only.
    Native,
    /// Generic XDP, which works with any driver.
    Generic,
    /// tc ingress with a tcx link (requires Linux 6.6).
    Tcx,
    /// tc ingress with a clsact filter.
    Clsact,
}

impl ModeSetting {
    pub(super) fn takes_xdp(self) -> bool {
        matches!(self, Self::Auto | Self::Native | Self::Generic)
    }
}

/// How the datapath is attached to an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attached {
    /// The first hook that handles incoming frames.
    pub mode: AttachMode,
    /// The attach mode of the tc ingress program, if that program runs in addition to the XDP program. `None` if `mode`
    /// is already a tc mode.
    pub secondary_mode: Option<AttachMode>,
    /// A third-party XDP program, which sees frames before announcer does.
    pub occupant: Option<XdpProgram>,
}

impl Attached {
    /// Whether Cilium's XDP load balancer runs before announcer on this interface. If so, Cilium handles the traffic of
    /// every Service that it knows about.
    #[must_use]
    pub fn is_after_cilium(&self) -> bool {
        self.occupant.as_ref().is_some_and(|program| program.description.starts_with("cil_xdp"))
    }

    /// Rechecks whether a third-party XDP program is attached to the interface with this index.
    pub fn update_occupant(&mut self, index: u32) {
        let id = if self.mode.is_xdp() { None } else { Interface::read(index).ok().and_then(|link| link.xdp) };
        if self.occupant.as_ref().map(|program| program.id) != id {
            self.occupant = id.map(|id| XdpProgram { id, description: describe_program(id) });
        }
    }
}

/// An XDP program that is not announcer's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XdpProgram {
    id: u32,
    /// The program's name and ID, for messages.
    pub description: String,
}

/// Options for attaching the datapath to an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttachOptions {
    pub mode: ModeSetting,
    /// Whether to leave the XDP hook free for another program on this node. Applies only to [`ModeSetting::Auto`].
    pub leave_xdp: bool,
}

/// Interface properties that affect the choice of attach mode. When they change, the datapath must be reattached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conditions {
    mtu: u32,
    hides_vlan_tags: bool,
}

impl Conditions {
    #[must_use]
    pub fn of(link: &Link) -> Self {
        Self { mtu: link.mtu, hides_vlan_tags: vlan_offload::hides_tags(&link.name) }
    }
}

/// Attaches the datapath to an interface.
///
/// The egress program is attached first, so that replies can be translated as soon as the ingress program accepts a
/// flow. `programs` returns the eBPF object for the interface's slot.
///
/// # Errors
/// Fails if the interface no longer exists, is a bridge or bond port, or supports none of the attach modes that
/// `options` allows. Also fails if the kernel rejects a program.
pub fn attach(
    pins: &Pins,
    programs: impl FnOnce() -> Result<aya::Ebpf, Error>,
    link: &Link,
    options: AttachOptions,
) -> Result<Attached, Error> {
    let interface = Interface::read(link.index).map_err(|source| match source.raw_os_error() {
        Some(libc::ENODEV) => Error::NoLink { link: link.name.clone() },
        _ => Error::Kernel { what: format!("reading interface {}", link.name), source: source.into() },
    })?;
    if let Some((index, kind)) = interface.traffic_master() {
        let master = name_of(*index).unwrap_or_else(|| format!("with index {index}"));
        return Err(Error::Port { link: link.name.clone(), kind: kind.clone(), master });
    }
    let mut object = programs()?;
    packet_log::follow(&mut object, &link.name);
    let dir = pins.link(&link.name);
    std::fs::create_dir_all(&dir).map_err(|source| Error::File { path: dir.clone(), source })?;
    tc::attach(&mut object, Hook::Egress, link, &dir, options.mode)?;
    let attached = attach_ingress(&mut object, link, &interface, &dir, options);
    if attached.is_err() && !has_ingress(&dir) {
        // Leave no program on an interface that is not served.
        tc::remove(Hook::Egress, &link.name, &dir)?;
        let _not_empty: io::Result<()> = std::fs::remove_dir(&dir);
    }
    attached
}

fn attach_ingress(
    object: &mut aya::Ebpf,
    link: &Link,
    interface: &Interface,
    dir: &Path,
    options: AttachOptions,
) -> Result<Attached, Error> {
    let takes_xdp = options.mode.takes_xdp();
    let had_ingress = has_ingress(dir);
    // tc ingress comes before XDP, which leaves some frames to it.
    let tc_setting = if takes_xdp { ModeSetting::Auto } else { options.mode };
    let tc_mode = tc::attach(object, Hook::Ingress, link, dir, tc_setting)?;
    if !takes_xdp {
        info!(link = link.name, setting = ?options.mode, "XDP is disabled by configuration; using tc ingress");
    } else if options.leave_xdp && options.mode == ModeSetting::Auto {
        info!(link = link.name, "using tc ingress: this is an additional interface, or XDP is left to Cilium");
    } else if vlan_offload::always_hides_tags(&link.name) {
        info!(link = link.name, "using tc ingress: VLAN offload on this interface hides VLAN tags from XDP");
    } else {
        match xdp::attach(object, link, interface, &xdp_pin(dir), options.mode) {
            // Do this last, because some NICs reset when the offload changes.
            Ok(mode) if vlan_offload::disable(&link.name, dir) => {
                return Ok(Attached { mode, secondary_mode: Some(tc_mode), occupant: None });
            }
            Ok(_) => info!(
                link = link.name,
                "falling back to tc ingress: VLAN offload cannot be disabled and hides VLAN tags from XDP"
            ),
            Err(refused @ (Error::LinkTaken { .. } | Error::Attach { .. })) if options.mode == ModeSetting::Auto => {
                info!(link = link.name, reason = %refused, "cannot attach XDP; falling back to tc ingress");
            }
            Err(error) => {
                if !had_ingress {
                    tc::remove(Hook::Ingress, &link.name, dir)?;
                }
                return Err(error);
            }
        }
    }
    // Detach an earlier run's XDP program only after tc ingress is attached.
    unpin(&xdp_pin(dir))?;
    vlan_offload::restore(&link.name, dir);
    let mut attached = Attached { mode: tc_mode, secondary_mode: None, occupant: None };
    attached.update_occupant(link.index);
    Ok(attached)
}

/// Whether this thread's network namespace has an interface with this name.
#[must_use]
pub fn has_link(name: &str) -> bool {
    index_of(name).is_some()
}

/// Whether the XDP program pinned in `dir` runs in native mode on a physical NIC. Detaching such a program may take the
/// NIC's link down for several seconds.
pub(super) fn has_xdp_on_physical_nic(link: &str, dir: &Path) -> bool {
    let in_driver = |index| Interface::read(index).is_ok_and(|link| link.xdp.is_some() && !link.generic);
    xdp_pin(dir).exists() && index_of(link).is_some_and(in_driver) && !may_have_partial_checksums(link)
}

/// Whether the datapath is still attached to the interface in the way that `attached` describes. Another process may
/// have detached the BPF programs or removed their pins.
#[must_use]
pub fn is_in_place(pins: &Pins, link: &str, index: u32, attached: &Attached) -> bool {
    let dir = pins.link(link);
    (!attached.mode.is_xdp() || is_attached_to(&xdp_pin(&dir), index))
        && Hook::ALL.into_iter().all(|hook| tc::is_attached(hook, index, &dir))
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
    unpin(&xdp_pin(dir))?;
    vlan_offload::restore(link, dir);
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

fn missing_program(name: &str) -> Error {
    Error::Kernel { what: format!("program {name}"), source: anyhow::anyhow!("not found in the eBPF object") }
}

/// Maps the error to [`Error::NoLink`] if the interface no longer exists.
fn no_link(link: &Link, error: Error) -> Error {
    let gone = match &error {
        Error::Kernel { source, .. } => os_error(source.as_ref()) == Some(libc::ENODEV),
        _ => false,
    };
    if gone { Error::NoLink { link: link.name.clone() } } else { error }
}
