//! Attaches programs to the tc ingress and egress hooks: with a tcx link at the head of the chain on Linux 6.6 and
//! later, and otherwise with a clsact filter.
//!
//! A filter cannot be pinned, but it outlives the process that created it. The filter's program is pinned instead, so
//! that later agent runs and `announcer cleanup` can tell that the filter exists. During an upgrade, the BPF programs
//! of two BPF map layout versions may briefly share a hook; the second does not rewrite a packet again.

use std::{
    os::fd::AsFd,
    path::{Path, PathBuf},
};

use announcer_core::state::{AttachMode, Link};
use announcer_ebpf::abi::{LAYOUT_VERSION, program};
use aya::programs::{
    Link as _, LinkOrder, ProgramError, SchedClassifier, TcAttachType,
    links::FdLink,
    tc::{NlOptions, SchedClassifierLink, TcAttachOptions, TcError, TcHandle, qdisc_add_clsact},
};
use tracing::warn;

use super::{ModeSetting, Programs, adopt_pinned, is_attached_to, no_link, rtnetlink, unpin};
use crate::datapath::{Error, device, error::os_error, sys};

/// Priority of announcer's tc filters; 1 is the highest. Among filters with equal priority, the newest runs first.
const PRIORITY: u16 = 1;

/// An unused layout version, which provides the handle of a [`temporary_filter`].
const TEMPORARY: u32 = 0;

/// Returns the handle of announcer's tc filter for a map layout version.
const fn handle(layout: u32) -> TcHandle {
    TcHandle::new(0, 0x616C + layout as u16)
}

/// A tc hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::datapath) enum Hook {
    Ingress,
    Egress,
}

impl Hook {
    pub(super) const ALL: [Self; 2] = [Self::Ingress, Self::Egress];

    pub(super) fn program(self) -> &'static str {
        match self {
            Self::Ingress => program::INGRESS,
            Self::Egress => program::EGRESS,
        }
    }

    fn attach_type(self) -> TcAttachType {
        match self {
            Self::Ingress => TcAttachType::Ingress,
            Self::Egress => TcAttachType::Egress,
        }
    }

    /// Returns the pin path of this hook's tcx link.
    pub(super) fn link_pin(self, dir: &Path) -> PathBuf {
        dir.join(match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        })
    }

    /// Returns the pin path of the program in this hook's clsact filter.
    pub(super) fn filter_pin(self, dir: &Path) -> PathBuf {
        dir.join(match self {
            Self::Ingress => "ingress-filter",
            Self::Egress => "egress-filter",
        })
    }
}

/// Attaches the hook's program to an interface, or replaces the program from a previous agent run.
pub(super) fn attach(
    programs: &mut Programs,
    hook: Hook,
    link: &Link,
    dir: &Path,
    setting: ModeSetting,
) -> Result<AttachMode, Error> {
    let program = programs.tc(if hook == Hook::Egress && device::is_layer3(&link.name) {
        program::L3_EGRESS
    } else {
        hook.program()
    })?;
    remove_temporary_filter(hook, &link.name);
    if setting != ModeSetting::Clsact || has_foreign_link(hook, link.index, dir) {
        match attach_tcx(program, hook, link, &hook.link_pin(dir)) {
            Ok(()) => {
                // Only now remove the filter that an older kernel or another setting needed.
                remove_filter(LAYOUT_VERSION, hook, &link.name, dir)?;
                return Ok(AttachMode::Tcx);
            }
            // Linux before 6.6 does not support tcx links.
            Err(Error::Kernel { source, .. })
                if os_error(source.as_ref()) == Some(libc::EINVAL) && setting != ModeSetting::Tcx => {}
            Err(error) => return Err(no_link(link, error)),
        }
    }
    attach_filter(program, hook, link, dir).map_err(|error| no_link(link, error))?;
    unpin(&hook.link_pin(dir))?;
    Ok(AttachMode::Clsact)
}

/// Whether the hook's program is attached to the interface with this index, ahead of all others. A program that runs
/// earlier, such as that of a CNI that started later, can end the chain.
pub(super) fn is_in_place(hook: Hook, index: u32, dir: &Path) -> bool {
    let pin = hook.link_pin(dir);
    is_attached_to(&pin, index) && is_first_link(&pin)
        || hook.filter_pin(dir).exists() && is_first_filter(hook, index) && !has_foreign_link(hook, index, dir)
}

/// Whether the hook's tcx chain, which runs before all filters, has a program other than the one pinned in `dir`.
pub(super) fn has_foreign_link(hook: Hook, index: u32, dir: &Path) -> bool {
    let attach_type = if hook == Hook::Ingress { sys::BPF_TCX_INGRESS } else { sys::BPF_TCX_EGRESS };
    let own = usize::from(is_attached_to(&hook.link_pin(dir), index));
    sys::tcx_programs(index, attach_type).is_ok_and(|programs| programs.len() > own)
}

/// Whether announcer's tc filter is the first on the interface. The filter disappears if other software deletes the
/// clsact qdisc.
fn is_first_filter(hook: Hook, index: u32) -> bool {
    let filters = filters(hook, index, PRIORITY);
    // The filters are listed in the order in which they run, after an entry without a handle for their priority.
    let first = filters.iter().filter_map(|tcmsg| tcmsg.get(8..12)).find(|handle| *handle != [0; 4]);
    first == Some(&u32::from(handle(LAYOUT_VERSION)).to_ne_bytes())
}

/// Whether the hook has a filter whose name (`TCA_BPF_NAME`) contains `name`.
pub(super) fn has_filter(hook: Hook, index: u32, name: &str) -> bool {
    filters(hook, index, 0).iter().any(|tcmsg| tcmsg.windows(name.len()).any(|bytes| bytes == name.as_bytes()))
}

/// Returns the `struct tcmsg` and the attributes of the hook's filters with this priority, or of all for 0.
fn filters(hook: Hook, index: u32, priority: u16) -> Vec<Vec<u8>> {
    // From <linux/rtnetlink.h>, <linux/pkt_sched.h>: clsact with its ingress or egress side.
    const RTM_NEWTFILTER: u16 = 44;
    const RTM_GETTFILTER: u16 = 46;
    let parent: u32 = match hook {
        Hook::Ingress => 0xFFFF_FFF2,
        Hook::Egress => 0xFFFF_FFF3,
    };
    let protocol = (libc::ETH_P_ALL as u16).to_be();
    let info = u32::from(priority) << 16 | u32::from(protocol);
    // `struct tcmsg`, which begins with the family and padding.
    let request = [0, index, 0, parent, info].map(u32::to_ne_bytes).concat();
    rtnetlink::dump_start((RTM_GETTFILTER, RTM_NEWTFILTER), &request).unwrap_or_default()
}

/// Detaches the hook's program for version `layout` of the BPF map layout. `dir` is the directory in which the program
/// is pinned. Returns whether the program was attached.
pub(super) fn remove_of_layout(layout: u32, hook: Hook, link: &str, dir: &Path) -> Result<bool, Error> {
    remove_temporary_filter(hook, link);
    let had_link = unpin(&hook.link_pin(dir))?;
    Ok(remove_filter(layout, hook, link, dir)? || had_link)
}

/// Removes the egress filter's pin from `dir` if `successor` has one too, so that detaching `dir` keeps the filter.
///
/// An interface that changes between served and reply-only briefly has both pin directories, but only one filter.
pub(super) fn leave_egress_filter(dir: &Path, successor: &Path) -> Result<(), Error> {
    if Hook::Egress.filter_pin(successor).exists() {
        remove_pin(&Hook::Egress.filter_pin(dir))?;
    }
    Ok(())
}

fn attach_tcx(program: &mut SchedClassifier, hook: Hook, link: &Link, pin: &Path) -> Result<(), Error> {
    let what = |what: &str| format!("{what} program {} with tcx", hook.program());
    let _temporary;
    if let Some(found) = adopt_pinned(pin, link.index)? {
        if is_first_link(pin) {
            let replaced = found.try_into().map_err(|error| Error::of_bpf(what("adopting"), error)).and_then(|found| {
                // Only the pin may keep the link alive, so close the descriptor that the program would retain.
                let replaced = program.attach_to_link(found).and_then(|id| program.take_link(id));
                replaced.map_err(|error| Error::of_bpf(what("replacing"), error))
            });
            match replaced {
                Ok(_) => return Ok(()),
                Err(error) => warn!(link = link.name, %error, "cannot replace the tc program in place; reattaching it"),
            }
        } else {
            warn!(
                link = link.name,
                ?hook,
                "another tc program runs before announcer's program; reattaching at the head of the chain"
            );
        }
        // Both run for a moment. The second passes on what the first has rewritten, which no longer concerns a VIP.
        match attach_first(program, hook, link) {
            Ok(new) => {
                unpin(pin)?;
                return pin_link(new, pin);
            }
            // A chain cannot contain the same program twice, so the old link must go first.
            Err(error) if os_error(&error) == Some(libc::EEXIST) => {
                _temporary = temporary_filter(program, hook, link);
                unpin(pin)?;
            }
            Err(error) => return Err(Error::of_bpf(what("attaching"), error)),
        }
    }
    let new = attach_first(program, hook, link).map_err(|error| Error::of_bpf(what("attaching"), error))?;
    pin_link(new, pin)
}

/// Attaches the program at the head of the tcx chain, so that it sees each packet before another program can drop,
/// redirect or accept the packet.
fn attach_first(program: &mut SchedClassifier, hook: Hook, link: &Link) -> Result<SchedClassifierLink, ProgramError> {
    let options = TcAttachOptions::TcxOrder(LinkOrder::first());
    let id = program.attach_with_options(&link.name, hook.attach_type(), options)?;
    program.take_link(id)
}

fn pin_link(link: SchedClassifierLink, pin: &Path) -> Result<(), Error> {
    let link: FdLink = link.try_into().map_err(|error| Error::of_bpf("attaching with tcx", error))?;
    link.pin(pin).map_err(|error| Error::of_bpf(format!("pinning {}", pin.display()), error))?;
    Ok(())
}

/// Whether a pinned link's program is first in its tcx chain. Returns true if the order cannot be determined.
fn is_first_link(pin: &Path) -> bool {
    sys::open_pin(pin).and_then(|link| sys::is_first_in_chain(link.as_fd())).unwrap_or(true)
}

fn add_qdisc(link: &Link) -> Result<(), Error> {
    match qdisc_add_clsact(&link.name) {
        Err(TcError::NetlinkError(error)) if error.raw_os_error() == Some(libc::EEXIST) => Ok(()),
        added => added.map_err(|error| Error::of_bpf("adding the clsact qdisc", error)),
    }
}

/// Attaches the program as a second filter, which handles the traffic while the program is moved to the head of its
/// chain. Dropping the result removes the filter. Returns `None` if the kernel rejects it; the move then has a gap.
fn temporary_filter(program: &mut SchedClassifier, hook: Hook, link: &Link) -> Option<SchedClassifierLink> {
    add_qdisc(link).ok()?;
    let options = NlOptions { priority: PRIORITY, handle: handle(TEMPORARY), classid: None };
    let id = program.attach_with_options(&link.name, hook.attach_type(), TcAttachOptions::Netlink(options)).ok()?;
    program.take_link(id).ok()
}

/// Removes the temporary filter of an agent that was killed during a move.
fn remove_temporary_filter(hook: Hook, link: &str) {
    let _usually_absent = filter(TEMPORARY, hook, link).map(SchedClassifierLink::detach);
}

fn attach_filter(program: &mut SchedClassifier, hook: Hook, link: &Link, dir: &Path) -> Result<(), Error> {
    let pin = &hook.filter_pin(dir);
    let what = || format!("attaching program {} with clsact", hook.program());
    add_qdisc(link)?;
    let _temporary;
    if pin.exists() && !is_first_filter(hook, link.index) {
        // A replaced filter would keep its position.
        _temporary = temporary_filter(program, hook, link);
        remove_filter(LAYOUT_VERSION, hook, &link.name, dir)?;
    }
    let options = NlOptions { priority: PRIORITY, handle: handle(LAYOUT_VERSION), classid: None };
    let new = program.attach_with_options(&link.name, hook.attach_type(), TcAttachOptions::Netlink(options));
    let id = match new {
        Err(error) if os_error(&error) == Some(libc::EEXIST) => {
            // An earlier run's filter. The kernel replaces its program without a gap.
            let found = filter(LAYOUT_VERSION, hook, &link.name).map_err(|error| Error::of_bpf(what(), error))?;
            program.attach_to_link(found).map_err(|error| Error::of_bpf(what(), error))?
        }
        new => new.map_err(|error| Error::of_bpf(what(), error))?,
    };
    // Dropping the link would remove the filter.
    std::mem::forget(program.take_link(id).map_err(|error| Error::of_bpf(what(), error))?);
    remove_pin(pin)?;
    program.pin(pin).map_err(|error| Error::of_bpf(format!("pinning {}", pin.display()), error))
}

/// Returns announcer's tc filter for a BPF map layout version, on an interface in this thread's network namespace.
fn filter(layout: u32, hook: Hook, link: &str) -> std::io::Result<SchedClassifierLink> {
    SchedClassifierLink::attached(link, hook.attach_type(), PRIORITY, handle(layout), None)
}

fn remove_filter(layout: u32, hook: Hook, link: &str, dir: &Path) -> Result<bool, Error> {
    let pin = hook.filter_pin(dir);
    if sys::open_pin(&pin).is_err() {
        return Ok(false);
    }
    // Deleting an interface also deletes its filters.
    if let Ok(found) = filter(layout, hook, link)
        && let Err(error) = found.detach()
        && !matches!(os_error(&error), Some(libc::ENOENT | libc::EINVAL | libc::ENODEV))
    {
        return Err(Error::of_bpf(format!("removing the tc filter from {link}"), error));
    }
    remove_pin(&pin)
}

fn remove_pin(pin: &Path) -> Result<bool, Error> {
    match std::fs::remove_file(pin) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(source) => Err(Error::File { path: pin.to_owned(), source }),
    }
}
