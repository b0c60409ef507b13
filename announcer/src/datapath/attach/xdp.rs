//! Attaches the XDP program to an interface, in native mode unless generic mode is configured.

use std::path::Path;

use announcer_core::state::{AttachMode, Link};
use announcer_ebpf::abi::program;
use aya::{
    Ebpf,
    programs::{
        ProgramError, Xdp, XdpMode,
        links::{FdLink, PinnedLink},
        xdp::XdpLink,
    },
};
use tracing::{info, warn};

use super::{
    ModeSetting, adopt_pinned,
    interface::{Interface, describe_program},
    missing_program, unpin,
};
use crate::datapath::{Error, error::os_error};

/// Attaches the XDP program to an interface, or replaces the program from a previous agent run.
///
/// The multi-buffer program is tried first, regardless of the MTU. With the single-buffer program attached, some
/// drivers would not let an operator raise the MTU.
pub(super) fn attach(
    object: &mut Ebpf,
    link: &Link,
    interface: &Interface,
    pin: &Path,
    setting: ModeSetting,
) -> Result<AttachMode, Error> {
    let modes: &[AttachMode] = match setting {
        ModeSetting::Generic => &[AttachMode::Generic],
        _ => &[AttachMode::NativeFrags, AttachMode::Native],
    };
    if adopt_pinned(pin, link.index)?.is_some() {
        let fits = |mode: &&AttachMode| (**mode == AttachMode::Generic) == interface.generic;
        for mode in modes.iter().filter(fits) {
            // Each attempt consumes the link.
            let found =
                PinnedLink::from_pin(pin).map_err(|error| Error::of_bpf("opening the pinned XDP link", error))?;
            match replace(object, found.into(), *mode) {
                Ok(()) => return Ok(*mode),
                Err(error) => {
                    info!(
                        link = link.name, ?mode, reason = %error,
                        "cannot replace the attached XDP program in this mode"
                    )
                }
            }
        }
        warn!(link = link.name, "cannot replace the XDP program in place; reattaching it");
        unpin(pin)?;
    }
    let mut reason = None;
    for mode in modes {
        match attach_new(object, link, *mode) {
            Ok(attached) => {
                attached.pin(pin).map_err(|error| Error::of_bpf(format!("pinning {}", pin.display()), error))?;
                return Ok(*mode);
            }
            Err(Error::Kernel { source, .. }) => {
                match os_error(source.as_ref()) {
                    Some(libc::EBUSY | libc::EEXIST) => {
                        let program = interface.xdp.map_or_else(|| "unknown program".to_owned(), describe_program);
                        return Err(Error::LinkTaken { link: link.name.clone(), program });
                    }
                    Some(libc::ENODEV) => return Err(Error::NoLink { link: link.name.clone() }),
                    _ => {}
                }
                info!(
                    link = link.name, ?mode, reason = %source,
                    "cannot attach the XDP program in this mode"
                );
                reason = Some(source);
            }
            Err(other) => return Err(other),
        }
    }
    let source = reason.unwrap_or_else(|| anyhow::anyhow!("no XDP attach mode is available"));
    Err(Error::Attach { link: link.name.clone(), source })
}

/// Loads the XDP program for an attach mode into the kernel, unless it is already loaded.
pub(super) fn load_program(object: &mut Ebpf, mode: AttachMode) -> Result<&mut Xdp, Error> {
    let name = if mode == AttachMode::NativeFrags { program::XDP_FRAGS } else { program::XDP };
    let program: &mut Xdp =
        object.program_mut(name).and_then(|program| program.try_into().ok()).ok_or_else(|| missing_program(name))?;
    match program.load() {
        Ok(()) | Err(ProgramError::AlreadyLoaded) => Ok(program),
        Err(error) => Err(Error::of_bpf(format!("loading program {name}"), error)),
    }
}

/// Atomically replaces the program of an attached BPF link.
fn replace(object: &mut Ebpf, link: FdLink, mode: AttachMode) -> Result<(), Error> {
    let program = load_program(object, mode)?;
    let link: XdpLink = link.try_into().map_err(|error| Error::of_bpf("adopting the pinned XDP link", error))?;
    program.attach_to_link(link).map_err(|error| Error::of_bpf("replacing the XDP program", error))?;
    Ok(())
}

fn attach_new(object: &mut Ebpf, link: &Link, mode: AttachMode) -> Result<FdLink, Error> {
    let program = load_program(object, mode)?;
    let native = if mode == AttachMode::Generic { XdpMode::Skb } else { XdpMode::Driver };
    let id = program
        .attach_to_if_index(link.index, native)
        .map_err(|error| Error::of_bpf(format!("attaching XDP to {}", link.name), error))?;
    // Where the kernel refuses a BPF link, aya attaches by netlink instead. Such a link has no file descriptor, so it
    // cannot be pinned. The conversion fails, and dropping the link detaches it.
    program
        .take_link(id)
        .map_err(|error| Error::of_bpf("attaching XDP", error))?
        .try_into()
        .map_err(|error| Error::of_bpf("attaching XDP with a BPF link", error))
}
