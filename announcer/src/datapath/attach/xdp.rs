//! Attaches the XDP program to an interface.

use std::{io, path::Path};

use announcer_core::state::{AttachMode, Link};
use aya::programs::{Xdp, XdpMode, links::FdLink, xdp::XdpLink};
use tracing::info;

use super::{Programs, adopt_pinned, interface::Interface, removal, unpin, vlan_offload, xdp_pin};
use crate::datapath::{Error, error::os_error};

/// Attaches the XDP program to an interface, or replaces the attached one. `dir` is the interface's pin directory.
///
/// # Errors
/// Fails if the driver rejects the program, or would hide VLAN tags from it. The caller must then call [`detach`].
pub(super) fn attach(
    programs: &mut Programs,
    link: &Link,
    interface: &Interface,
    dir: &Path,
    mode: AttachMode,
) -> Result<(), Error> {
    let (program, pin) = (programs.xdp(mode)?, xdp_pin(dir));
    let is_replaceable =
        interface.generic == (mode == AttachMode::Generic) && removal::excessive_mtu(link.index).is_none();
    let is_replaced = match adopt_pinned(&pin, link.index)? {
        Some(found) if is_replaceable => replace(program, found)
            .inspect_err(|error| info!(link = link.name, %error, "cannot replace the XDP program; reattaching it"))
            .is_ok(),
        _ => false,
    };
    if !is_replaced {
        unpin(&pin)?;
        let attached = attach_new(program, link, mode)?;
        attached.pin(&pin).map_err(|error| Error::of_bpf(format!("pinning {}", pin.display()), error))?;
    }
    // Do this last, because some NICs reset when the offload changes.
    if vlan_offload::disable(&link.name, dir) { Ok(()) } else { Err(Error::VlanOffload { link: link.name.clone() }) }
}

/// Detaches the XDP program that is pinned in `dir`, if any, and restores the interface's offload settings.
pub(super) fn detach(link: &str, dir: &Path) -> Result<(), Error> {
    unpin(&xdp_pin(dir))?;
    vlan_offload::restore(link, dir);
    Ok(())
}

/// Atomically replaces the program of an attached BPF link.
fn replace(program: &mut Xdp, link: FdLink) -> Result<(), Error> {
    let link: XdpLink = link.try_into().map_err(|error| Error::of_bpf("adopting the pinned XDP link", error))?;
    // Only the pin may keep the link alive, so close the descriptor that the program would retain.
    let replaced = program.attach_to_link(link).and_then(|id| program.take_link(id));
    replaced.map(drop).map_err(|error| Error::of_bpf("replacing the XDP program", error))
}

fn attach_new(program: &mut Xdp, link: &Link, mode: AttachMode) -> Result<FdLink, Error> {
    let mode = if mode == AttachMode::Generic { XdpMode::Skb } else { XdpMode::Driver };
    let id = program.attach_to_if_index(link.index, mode).map_err(|error| {
        let link = link.name.clone();
        match os_error(&error) {
            Some(libc::ENODEV) => Error::NoLink { link },
            Some(errno) => Error::Attach { link, source: io::Error::from_raw_os_error(errno).into() },
            None => Error::Attach { link, source: error.into() },
        }
    })?;
    // Where the kernel refuses a BPF link, aya attaches by netlink instead. Such a link has no file descriptor, so it
    // cannot be pinned. The conversion fails, and dropping the link detaches it.
    program
        .take_link(id)
        .map_err(|error| Error::of_bpf("attaching XDP", error))?
        .try_into()
        .map_err(|error| Error::of_bpf("attaching XDP with a BPF link", error))
}
