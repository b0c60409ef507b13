//! Replaces the BPF programs of another BPF map layout version with those of the current version, on all interfaces at
//! once.
//!
//! The BPF programs of each version use only that version's maps. At egress, both versions run briefly, the new one
//! first; each translates the replies of the flows in its own maps and ignores the rest. At ingress, a second program
//! would mistake a translated SYN for a direct connection to the pod. The program is therefore replaced inside the XDP
//! or tcx link that the other version pinned, and the pin is moved. Two programs overlap only with clsact, or if
//! the link is no longer the first in its chain.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use announcer_core::state::{AttachMode, Link, Mac};
use announcer_ebpf::abi::LinkEntry;
use tracing::{debug, warn};

use super::{
    Hook, Interface, ModeSetting, Programs, attached_ifindex, interface::name_of, reply_link, tc, vlan_offload, xdp,
    xdp_pin,
};
use crate::datapath::{Error, Pins, Sizes};

/// The upgrade of one interface: the new programs, which are loaded but not yet attached, and the pin directories of
/// the old and new programs.
pub(in crate::datapath) struct LinkUpgrade {
    programs: Programs,
    /// The mode of the XDP program that is being replaced, if there is one.
    xdp: Option<AttachMode>,
    /// The interface's index in the `TABLES` map, which is compiled into its XDP and tc programs.
    slot: u32,
    link: Link,
    interface: Interface,
    /// The interface's pin directory for the current BPF map layout version.
    own_dir: PathBuf,
    /// The interface's pin directories for the other BPF map layout versions, as (version, directory).
    other_dirs: Vec<(u32, PathBuf)>,
}

/// Loads the new programs, without attaching them, for every interface that has pinned programs in `pins` or `others`.
/// `links` are the interface entries of the `TABLES` map.
///
/// # Errors
/// Fails without changing anything if the kernel rejects a program.
pub(in crate::datapath) fn load_all(
    pins: &Pins,
    others: &[Pins],
    sizes: Sizes,
    links: &[LinkEntry],
) -> Result<Vec<LinkUpgrade>, Error> {
    let mut served = BTreeMap::new();
    for layout in others.iter().chain([pins]) {
        for name in layout.interfaces()? {
            served.extend(attached_ifindex(layout, &name).map(|index| (index, name)));
        }
    }
    let mut upgrades = Vec::new();
    for (index, pinned) in served {
        let Some(slot) = links.iter().position(|link| link.ifindex == index) else { continue };
        // The interface may have been deleted or renamed.
        let (Some(name), Ok(interface)) = (name_of(index), Interface::read(index)) else { continue };
        let has_xdp = others.iter().chain([pins]).any(|layout| xdp_pin(&layout.link(&pinned)).exists());
        let xdp = has_xdp.then_some(if interface.generic { AttachMode::Generic } else { AttachMode::NativeFrags });
        upgrades.push(LinkUpgrade {
            programs: Programs::load(pins, sizes, slot as u32, &name, xdp)?,
            xdp,
            slot: slot as u32,
            interface,
            own_dir: pins.link(&name),
            other_dirs: others.iter().map(|other| (other.layout(), other.link(&pinned))).collect(),
            link: Link {
                name,
                index,
                mac: Mac(links[slot].mac),
                mtu: links[slot].mtu.into(),
                up: true,
                addresses: Vec::new(),
                gateways: Vec::new(),
                attached: None,
            },
        });
    }
    Ok(upgrades)
}

impl LinkUpgrade {
    /// The interface name.
    pub(in crate::datapath) fn name(&self) -> &str {
        &self.link.name
    }

    /// Returns the interface's slot and its loaded programs.
    pub(in crate::datapath) fn into_programs(self) -> (u32, Programs) {
        (self.slot, self.programs)
    }

    /// Attaches the new egress program so that it runs before the egress programs of other BPF map layout versions.
    ///
    /// # Errors
    /// Fails if the interface no longer exists or rejects the program.
    pub(in crate::datapath) fn attach_egress(&mut self) -> Result<(), Error> {
        fs::create_dir_all(&self.own_dir).map_err(|source| Error::File { path: self.own_dir.clone(), source })?;
        tc::attach(&mut self.programs, Hook::Egress, &self.link, &self.own_dir, ModeSetting::Auto).map(drop)
    }

    /// Attaches this interface's new egress program to the reply-only interface `name` too.
    ///
    /// # Errors
    /// Fails if that interface rejects the program.
    pub(in crate::datapath) fn attach_egress_to(&mut self, pins: &Pins, name: &str) -> Result<(), Error> {
        reply_link::take_over(pins, &mut self.programs, name)
    }

    /// Replaces the ingress programs of other BPF map layout versions, at the same hooks and in the same mode.
    ///
    /// # Errors
    /// Fails if the interface no longer exists or rejects a program.
    pub(in crate::datapath) fn attach_ingress(&mut self) -> Result<(), Error> {
        for (_, dir) in &self.other_dirs {
            let _offload_was_off: io::Result<()> =
                fs::rename(dir.join(vlan_offload::MARKER), self.own_dir.join(vlan_offload::MARKER));
            move_pin(&xdp_pin(dir), xdp_pin(&self.own_dir))?;
            move_pin(&Hook::Ingress.link_pin(dir), Hook::Ingress.link_pin(&self.own_dir))?;
        }
        let has_link = Hook::Ingress.link_pin(&self.own_dir).exists();
        let setting = if has_link { ModeSetting::Tcx } else { ModeSetting::Clsact };
        let Self { programs, link, interface, own_dir, other_dirs, xdp, .. } = self;
        let mode = tc::attach(programs, Hook::Ingress, link, own_dir, setting)?;
        if let Some(Err(error)) = xdp.map(|mode| xdp::attach(programs, link, interface, own_dir, mode)) {
            // The old program must not keep running on the old maps.
            warn!(link = link.name, %error, "cannot replace the XDP program; detaching it");
            xdp::detach(&link.name, own_dir)?;
        }
        for (layout, dir) in other_dirs {
            tc::remove_of_layout(*layout, Hook::Ingress, &link.name, dir)?;
        }
        debug!(link = link.name, mode = xdp.unwrap_or(mode).name(), "attached the upgraded ingress programs");
        Ok(())
    }
}

/// Moves a pin, if it exists.
fn move_pin(from: &Path, to: PathBuf) -> Result<(), Error> {
    match fs::rename(from, &to) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(Error::File { path: to, source }),
        _ => Ok(()),
    }
}
