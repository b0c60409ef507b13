//! Attaches the egress program to reply-only interfaces: those on which replies to clients leave the node, but no
//! requests arrive.
//!
//! Their pins are under `<bpffs>/v16/reply-links/<interface>/`.

use std::{fs, io, path::Path};

use announcer_core::state::Link;

use super::{Hook, ModeSetting, Programs, index_of, tc};
use crate::datapath::{Cleaned, Error, Pins};

/// Attaches the egress program to an interface that carries only replies to clients, or replaces the program from a
/// previous agent run.
///
/// `programs` are those of an interface that receives load-balanced traffic. Tunnelled packets use that interface's
/// address as their source IP.
///
/// # Errors
/// Fails if the interface no longer exists or the kernel rejects the program.
pub fn attach(pins: &Pins, programs: &mut Programs, link: &Link) -> Result<(), Error> {
    let dir = pins.reply_link(&link.name);
    fs::create_dir_all(&dir).map_err(|source| Error::File { path: dir.clone(), source })?;
    tc::attach(programs, Hook::Egress, link, &dir, ModeSetting::Auto).map(drop)
}

/// During an upgrade, attaches the new egress program to the named interface. The new program runs before the egress
/// program of the version that is being replaced.
pub(super) fn take_over(pins: &Pins, programs: &mut Programs, name: &str) -> Result<(), Error> {
    // The interface may no longer exist.
    let Some(index) = index_of(name) else { return Ok(()) };
    attach(pins, programs, &Link { name: name.to_owned(), index, ..Link::default() })
}

/// Whether the egress program is still attached to the interface.
#[must_use]
pub fn is_in_place(pins: &Pins, link: &str, index: u32) -> bool {
    tc::is_in_place(Hook::Egress, index, &pins.reply_link(link))
}

/// Detaches the egress program from an interface.
///
/// # Errors
/// Fails if a pin cannot be removed.
pub fn detach(pins: &Pins, link: &str) -> Result<(), Error> {
    tc::leave_egress_filter(&pins.reply_link(link), &pins.link(link))?;
    detach_dir(pins.layout(), link, &pins.reply_link(link)).map(drop)
}

/// Detaches the egress program that is pinned in `pins` from all interfaces that carry only replies, and records the
/// removed pins in `cleaned`.
pub(in crate::datapath) fn detach_all(pins: &Pins, cleaned: &mut Cleaned) -> Result<(), Error> {
    for (link, dir) in pins.reply_links()? {
        if detach_dir(pins.layout(), &link, &dir)? {
            cleaned.links.push(dir);
        }
    }
    let _missing: io::Result<()> = fs::remove_dir(pins.reply_links_dir());
    Ok(())
}

fn detach_dir(layout: u32, link: &str, dir: &Path) -> Result<bool, Error> {
    let was_attached = tc::remove_of_layout(layout, Hook::Egress, link, dir)?;
    match fs::remove_dir(dir) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(Error::File { path: dir.to_owned(), source }),
        _ => Ok(was_attached),
    }
}
