//! Observes an interface, selects its hook, and brings its attachment up to date.

use announcer_core::{
    hook_selection::{self, AttachReason, Constraints, DeviceClass, Preference},
    state::{AttachMode, Link},
};

use super::{
    Loader, ModeSetting, Programs, has_ingress,
    interface::{Interface, describe_program, name_of},
    is_attached_to, is_in_place,
    tc::{self, Hook},
    vlan_offload, xdp, xdp_pin,
};
use crate::datapath::{Error, Pins, device};

/// How the datapath is attached to an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attached {
    /// The first hook that handles incoming frames.
    pub mode: AttachMode,
    /// The attach mode of the tc ingress program, if that program runs in addition to the XDP program. `None` if `mode`
    /// is already a tc mode.
    pub secondary_mode: Option<AttachMode>,
    pub reason: AttachReason,
    /// A third-party XDP program, which sees frames before announcer does.
    pub occupant: Option<XdpProgram>,
    /// The drivers of the interface and of the devices below it.
    pub drivers: Vec<String>,
    /// Why attaching XDP failed under these `conditions`, if it did.
    xdp_error: Option<String>,
    conditions: Conditions,
}

impl Attached {
    /// Whether Cilium's XDP load balancer runs before announcer on this interface. If so, Cilium handles the traffic of
    /// every Service that it knows about.
    #[must_use]
    pub fn is_after_cilium(&self) -> bool {
        self.occupant.as_ref().is_some_and(|program| program.is_ciliums)
    }

    /// Describes the reason for the attach mode, and how the mode restricts the interface.
    #[must_use]
    pub fn detail(&self) -> String {
        let reason = self.reason.description();
        if let (AttachReason::XdpFailed, Some(error)) = (self.reason, &self.xdp_error) {
            format!("{reason}: {error}")
        } else if self.mode == AttachMode::NativeFrags {
            format!(
                "{reason}. While XDP is attached, rx-vlan-offload is disabled, and the driver may reject a larger MTU, \
                 more queues or a new bond member; --attach-mode tc (ANNOUNCER_ATTACH_MODE=tc) lifts these restrictions"
            )
        } else {
            reason.to_owned()
        }
    }

    pub(super) fn ifindex(&self) -> u32 {
        self.conditions.index
    }
}

/// An XDP program that is not announcer's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XdpProgram {
    id: u32,
    is_ciliums: bool,
    /// The program's name and ID, for messages.
    pub description: String,
}

impl XdpProgram {
    /// Identifies the program with this ID. `known` is the interface's previous one; looking up a name is slow.
    fn identify(id: u32, known: Option<&Self>, constraints: Constraints) -> Self {
        let description = match known {
            Some(known) if known.id == id => known.description.clone(),
            _ => describe_program(id),
        };
        // Reading a program's name needs CAP_SYS_ADMIN, which the agent's pod does not have.
        let is_ciliums = constraints.cilium_needs_xdp == Some(true) || description.starts_with("cil_xdp");
        Self { id, is_ciliums, description }
    }
}

/// The interface properties on which the result of an attach attempt depends. A change causes a new attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Conditions {
    index: u32,
    mtu: u32,
    devices: Vec<DeviceClass>,
    hides_vlan_tags: bool,
}

/// The attachment that an interface must have.
#[derive(Debug)]
pub(in crate::datapath) struct Plan<'a> {
    pins: &'a Pins,
    link: &'a Link,
    setting: ModeSetting,
    /// The current attachment, unless the conditions have changed since it was made.
    current: Option<&'a Attached>,
    interface: Interface,
    conditions: Conditions,
    occupant: Option<XdpProgram>,
    uses_xdp: bool,
    /// Whether XDP must be attached, detached, or moved between native and generic mode.
    changes_xdp: bool,
    reason: AttachReason,
}

impl<'a> Plan<'a> {
    /// Observes an interface in this thread's network namespace and selects its hook. `current` is the attachment that
    /// this process has made, if any.
    ///
    /// # Errors
    /// Fails if the interface no longer exists, is a bridge or bond port, or has another XDP program although `setting`
    /// requires XDP.
    pub(in crate::datapath) fn new(
        pins: &'a Pins,
        link: &'a Link,
        setting: ModeSetting,
        constraints: Constraints,
        current: Option<&'a Attached>,
    ) -> Result<Self, Error> {
        let interface = read_interface(link)?;
        let conditions = Conditions {
            index: link.index,
            mtu: link.mtu,
            devices: interface.devices(&link.name),
            hides_vlan_tags: vlan_offload::hides_tags(&link.name),
        };
        let current = current.filter(|current| current.conditions == conditions);
        let has_xdp = is_attached_to(&xdp_pin(&pins.link(&link.name)), link.index);
        let known = current.and_then(|current| current.occupant.as_ref());
        let occupant =
            if has_xdp { None } else { interface.xdp.map(|id| XdpProgram::identify(id, known, constraints)) };
        let observed = hook_selection::Interface {
            devices: &conditions.devices,
            hides_vlan_tags: vlan_offload::always_hides_tags(&link.name),
            has_xdp,
            has_foreign_xdp: occupant.is_some(),
            has_xdp_failed: current.is_some_and(|current| current.xdp_error.is_some()),
        };
        let (hook, reason) = hook_selection::select(setting.preference(), observed, constraints);
        let uses_xdp = hook == hook_selection::Hook::Xdp;
        if uses_xdp && let Some(program) = occupant {
            return Err(Error::LinkTaken { link: link.name.clone(), program: program.description });
        }
        let changes_xdp = has_xdp != uses_xdp || (has_xdp && interface.generic != (setting == ModeSetting::Generic));
        Ok(Self { pins, link, setting, current, interface, conditions, occupant, uses_xdp, changes_xdp, reason })
    }

    /// Whether frames with a partial L4 checksum may arrive, because the sender can be on the same host.
    pub(in crate::datapath) fn may_have_partial_checksums(&self) -> bool {
        !self.conditions.devices.iter().all(DeviceClass::is_physical)
    }

    /// Attaches the BPF programs for the interface slot `slot`, unless they are already attached as planned. Returns `None`
    /// without changing the interface if they are still being loaded. Calls `before_xdp_change` before XDP is attached
    /// or detached.
    ///
    /// # Errors
    /// Fails if the kernel rejects a program, or the interface does not support the configured mode.
    pub(in crate::datapath) fn apply(
        self,
        loader: &mut Loader,
        slot: u32,
        before_xdp_change: impl FnOnce() -> Result<(), Error>,
    ) -> Result<Option<Attached>, Error> {
        // Load XDP ahead of the time slot, which could otherwise close before the verifier has finished.
        let needs_xdp = self.uses_xdp || self.reason == AttachReason::WaitingForTimeSlot;
        let Some(programs) = loader.request(slot, &self.link.name, needs_xdp.then(|| self.setting.xdp_mode()))? else {
            return Ok(None);
        };
        if let Some(current) = self.current
            && current.mode.is_xdp() == self.uses_xdp
            && is_in_place(self.pins, &self.link.name, current)
        {
            return Ok(Some(Attached { reason: self.reason, occupant: self.occupant, ..current.clone() }));
        }
        let (pins, name) = (self.pins, &self.link.name);
        let was_served = has_ingress(&pins.link(name));
        let attached = self.attach(programs, before_xdp_change);
        if attached.is_err() && !was_served {
            // Leave no program on an interface that is not served.
            super::detach(pins, name)?;
        }
        attached.map(Some)
    }

    /// Attaches the egress program first, so that replies are translated as soon as a flow is accepted. XDP comes last,
    /// because it leaves some frames to tc ingress, and tc takes over its traffic if it is detached.
    fn attach(
        self,
        programs: &mut Programs,
        before_xdp_change: impl FnOnce() -> Result<(), Error>,
    ) -> Result<Attached, Error> {
        let Self { link, setting, reason, occupant, conditions, .. } = self;
        let dir = self.pins.link(&link.name);
        std::fs::create_dir_all(&dir).map_err(|source| Error::File { path: dir.clone(), source })?;
        // Reuse the link of a reply-only interface. It may have the same program, which tcx does not attach twice.
        let reply_pin = Hook::Egress.link_pin(&self.pins.reply_link(&link.name));
        let _was_not_reply_only: std::io::Result<()> = std::fs::rename(reply_pin, Hook::Egress.link_pin(&dir));
        tc::attach(programs, Hook::Egress, link, &dir, setting)?;
        let mode = tc::attach(programs, Hook::Ingress, link, &dir, setting)?;
        let xdp_error = self.current.and_then(|current| current.xdp_error.clone());
        let drivers = device::drivers(&link.name);
        let mut attached = Attached { mode, secondary_mode: None, reason, occupant, drivers, xdp_error, conditions };
        if self.changes_xdp {
            before_xdp_change()?;
        }
        if !self.uses_xdp {
            xdp::detach(&link.name, &dir)?;
        } else if let Err(error) = xdp::attach(programs, link, &self.interface, &dir, setting.xdp_mode()) {
            xdp::detach(&link.name, &dir)?;
            if matches!(setting.preference(), Preference::Forced(_)) {
                return Err(error);
            }
            attached.reason = AttachReason::XdpFailed;
            attached.xdp_error = Some(error.to_string());
        } else {
            attached.mode = setting.xdp_mode();
            attached.secondary_mode = Some(mode);
        }
        // Attaching or detaching XDP may have changed the offload.
        attached.conditions.hides_vlan_tags = vlan_offload::hides_tags(&link.name);
        Ok(attached)
    }
}

/// Reads an interface's attributes. Fails if the interface no longer exists, or is a bridge or bond port.
fn read_interface(link: &Link) -> Result<Interface, Error> {
    let interface = Interface::read(link.index).map_err(|source| match source.raw_os_error() {
        Some(libc::ENODEV) => Error::NoLink { link: link.name.clone() },
        _ => Error::Kernel { what: format!("reading interface {}", link.name), source: source.into() },
    })?;
    if let Some((index, kind)) = interface.traffic_master() {
        let master = name_of(*index).unwrap_or_else(|| format!("with index {index}"));
        return Err(Error::Port { link: link.name.clone(), kind: kind.clone(), master });
    }
    Ok(interface)
}
