//! Decides whether an interface uses XDP in addition to tc.
//!
//! The tc programs are always attached, and can handle all traffic. By default, native XDP is added only where it works,
//! keeps the link up, and hinders neither the node's other traffic nor its other software. Attaching changes no input
//! except [`Interface::has_xdp`], so the decision cannot oscillate.

/// The major and minor version of a Linux kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Linux(pub u8, pub u8);

/// The drivers that keep the link up while XDP is attached, replaced or detached, and while `rx-vlan-offload` changes.
/// Each entry has the first Linux version that does so. To add a driver, cite the function that attaches the program.
const DRIVERS_THAT_KEEP_LINK: [(&str, Linux); 1] = [
    // Intel I225 and I226: `igc_xdp_set_prog` restarts only the queues since commit be324b790368.
    ("igc", Linux(6, 15)),
];

/// The drivers of paravirtual NICs, as `ethtool -i` shows them. They deliver coalesced frames of up to 64 KiB, but not
/// to an XDP program: each one disables that offload for all traffic, or rejects the program. See, for example,
/// `virtnet_xdp_set` in the kernel's drivers/net/virtio_net.c.
const PARAVIRTUAL_DRIVERS: [&str; 5] = ["virtio_net", "vmxnet3", "hv_netvsc", "vif", "gve"];

/// The device that receives an interface's frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceClass {
    /// A physical NIC, or an emulated one. Unless `keeps_link` is true, it may lose its link for seconds when XDP is
    /// attached or detached.
    Physical { keeps_link: bool },
    /// A hypervisor's virtual NIC.
    Paravirtual,
    /// A device that the kernel implements, such as a veth, a VLAN or a bridge. Its frames already have a socket
    /// buffer, so XDP saves nothing. A veth's peer also drops the frames of `XDP_TX` unless it is prepared for them.
    Software,
}

impl DeviceClass {
    /// Classifies a device by its driver, and by its netlink kind (`IFLA_INFO_KIND`), which NICs do not have.
    #[must_use]
    pub fn of(driver: &str, kind: Option<&str>, kernel: Linux) -> Self {
        if kind.is_some() {
            Self::Software
        } else if PARAVIRTUAL_DRIVERS.contains(&driver) {
            Self::Paravirtual
        } else {
            let keeps_link = DRIVERS_THAT_KEEP_LINK.iter().any(|(name, since)| *name == driver && *since <= kernel);
            Self::Physical { keeps_link }
        }
    }

    #[must_use]
    pub fn is_physical(&self) -> bool {
        matches!(self, Self::Physical { .. })
    }
}

/// The first hook that receives an interface's frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Xdp,
    Tc,
}

/// What `--attach-mode` requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preference {
    /// XDP where attaching it keeps the link up.
    Auto,
    /// XDP on every physical NIC that supports it.
    PreferXdp,
    Forced(Hook),
}

/// The observed properties of an interface.
#[derive(Debug, Clone, Copy, Default)]
pub struct Interface<'a> {
    /// The interface's own device or, for a bond, those of its members.
    pub devices: &'a [DeviceClass],
    /// Whether the interface carries VLANs whose tags XDP cannot see, whatever its offload settings.
    pub hides_vlan_tags: bool,
    /// Whether announcer's XDP program is attached.
    pub has_xdp: bool,
    /// Whether another application's XDP program is attached.
    pub has_foreign_xdp: bool,
    /// Whether attaching XDP has failed since the interface's MTU, members or VLANs last changed.
    pub has_xdp_failed: bool,
}

/// The inputs that come from the cluster state.
#[derive(Debug, Clone, Copy)]
pub struct Constraints {
    /// Whether Cilium needs the XDP hook, or `None` if its configuration has not been read yet.
    pub cilium_needs_xdp: Option<bool>,
    /// Whether Calico runs on this node. Its agent, Felix, tries to remove every XDP program that it does not know, and
    /// delays each of its updates while that fails (projectcalico/calico#5250).
    pub has_calico: bool,
    /// Whether the interface is in use only because a VIP needs it.
    pub is_additional: bool,
    /// Whether this node's time slot for link resets is open.
    pub may_reset_link: bool,
}

impl Constraints {
    /// Constraints that allow any change immediately.
    pub const NONE: Self =
        Self { cilium_needs_xdp: Some(false), has_calico: false, is_additional: false, may_reset_link: true };
}

/// Why an interface uses its hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AttachReason {
    Configured,
    PhysicalNic,
    SoftwareDevice,
    VirtualNic,
    VlanTagsHidden,
    XdpFailed,
    ForeignXdpProgram,
    ReservedForCilium,
    ReservedForCalico,
    DriverMayResetLink,
    AdditionalInterface,
    /// The interface keeps its hook until the cluster state is known and the node's time slot opens.
    WaitingForTimeSlot,
}

impl AttachReason {
    /// Returns the reason as a clause for `status` and the log.
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Self::Configured => "the attach-mode setting selects it",
            Self::PhysicalNic => "the NIC supports native XDP",
            Self::SoftwareDevice => "XDP has no benefit on a software device, such as a veth, a VLAN or a bridge",
            Self::VirtualNic => "XDP would disable receive coalescing for all traffic on this virtual NIC",
            Self::VlanTagsHidden => "XDP would not see the interface's VLAN tags",
            Self::XdpFailed => "native XDP is not available",
            Self::ForeignXdpProgram => "another application uses the XDP hook",
            Self::ReservedForCilium => "the XDP hook is reserved for Cilium's loadBalancer.acceleration",
            Self::ReservedForCalico => "the XDP hook is left to Calico, which stalls if another program uses it",
            Self::DriverMayResetLink => {
                "attaching XDP may take the link down with this NIC's driver; --attach-mode prefer-xdp uses XDP if the \
                 driver supports it, and accepts a link reset after every boot"
            }
            Self::AdditionalInterface => "it was selected for a VIP, and attaching XDP could reset its link",
            Self::WaitingForTimeSlot => "an XDP change can reset the link, and must wait for this node's time slot",
        }
    }
}

/// Returns the hook that an interface must use now, and the reason.
#[must_use]
pub fn select(preference: Preference, interface: Interface<'_>, constraints: Constraints) -> (Hook, AttachReason) {
    let allows_xdp = preference != Preference::Forced(Hook::Tc);
    if interface.hides_vlan_tags && allows_xdp {
        // XDP would serve the VIPs on every VLAN of the trunk.
        return (Hook::Tc, AttachReason::VlanTagsHidden);
    }
    if constraints.is_additional && !interface.has_xdp && allows_xdp {
        // The creation of a Service must not reset a link.
        return (Hook::Tc, AttachReason::AdditionalInterface);
    }
    if let Preference::Forced(hook) = preference {
        return (hook, AttachReason::Configured);
    }
    let current = if interface.has_xdp { Hook::Xdp } else { Hook::Tc };
    let may_change = constraints.may_reset_link || !interface.devices.iter().any(DeviceClass::is_physical);
    match best_hook(preference, interface, constraints) {
        Some((hook, reason)) if hook == current || may_change => (hook, reason),
        _ => (current, AttachReason::WaitingForTimeSlot),
    }
}

/// Returns the best hook for an interface, or `None` if that depends on Cilium's configuration, which is not known yet.
fn best_hook(
    preference: Preference,
    interface: Interface<'_>,
    constraints: Constraints,
) -> Option<(Hook, AttachReason)> {
    let reason = if interface.devices.is_empty() || interface.devices.contains(&DeviceClass::Software) {
        AttachReason::SoftwareDevice
    } else if interface.devices.contains(&DeviceClass::Paravirtual) {
        AttachReason::VirtualNic
    } else if interface.has_foreign_xdp {
        AttachReason::ForeignXdpProgram
    } else if interface.has_xdp_failed {
        AttachReason::XdpFailed
    } else if constraints.has_calico {
        AttachReason::ReservedForCalico
    } else if constraints.cilium_needs_xdp == Some(true) {
        AttachReason::ReservedForCilium
    } else if preference == Preference::Auto && interface.devices.contains(&DeviceClass::Physical { keeps_link: false })
    {
        AttachReason::DriverMayResetLink
    } else if constraints.cilium_needs_xdp.is_none() {
        return None;
    } else {
        return Some((Hook::Xdp, AttachReason::PhysicalNic));
    };
    Some((Hook::Tc, reason))
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*, sample};

    use super::{
        DeviceClass::{Paravirtual, Physical, Software},
        Preference::{Auto, Forced, PreferXdp},
        *,
    };

    const IGB: DeviceClass = Physical { keeps_link: false };
    const IGC: DeviceClass = Physical { keeps_link: true };
    const XDP: (Hook, AttachReason) = (Hook::Xdp, AttachReason::PhysicalNic);

    fn on(devices: &[DeviceClass]) -> Interface<'_> {
        Interface { devices, ..Interface::default() }
    }

    #[test]
    fn only_igc_keeps_link_and_only_from_linux_6_15() {
        for (driver, kernel, expected) in [
            ("igc", Linux(5, 19), IGB),
            ("igc", Linux(6, 14), IGB),
            ("igc", Linux(6, 15), IGC),
            ("igc", Linux(7, 0), IGC),
            ("igb", Linux(7, 0), IGB),
            ("", Linux(7, 0), IGB),
            ("virtio_net", Linux(7, 0), Paravirtual),
        ] {
            assert_eq!(DeviceClass::of(driver, None, kernel), expected, "{driver} on {kernel:?}");
        }
        assert_eq!(DeviceClass::of("veth", Some("veth"), Linux(7, 0)), Software);
    }

    #[test]
    fn auto_uses_xdp_only_if_all_devices_keep_link() {
        let auto = |devices: &[DeviceClass]| select(Auto, on(devices), Constraints::NONE);
        assert_eq!(auto(&[IGC]), XDP);
        assert_eq!(auto(&[IGC, IGC]), XDP);
        assert_eq!(auto(&[IGB]), (Hook::Tc, AttachReason::DriverMayResetLink));
        assert_eq!(auto(&[IGC, IGB]), (Hook::Tc, AttachReason::DriverMayResetLink));
        assert_eq!(auto(&[IGC, Paravirtual]), (Hook::Tc, AttachReason::VirtualNic));
    }

    #[test]
    fn prefer_xdp_uses_xdp_only_if_all_devices_are_physical() {
        let prefer = |devices: &[DeviceClass]| select(PreferXdp, on(devices), Constraints::NONE);
        assert_eq!(prefer(&[IGB]), XDP);
        assert_eq!(prefer(&[IGB, IGC]), XDP);
        assert_eq!(prefer(&[IGB, Paravirtual]), (Hook::Tc, AttachReason::VirtualNic));
        assert_eq!(prefer(&[Software]), (Hook::Tc, AttachReason::SoftwareDevice));
        assert_eq!(prefer(&[]), (Hook::Tc, AttachReason::SoftwareDevice));
    }

    #[test]
    fn declined_driver_suggests_prefer_xdp_but_not_native() {
        let description = AttachReason::DriverMayResetLink.description();
        assert!(description.contains("--attach-mode prefer-xdp") && !description.contains("native"), "{description}");
    }

    #[test]
    fn change_back_to_auto_detaches_xdp_in_time_slot() {
        let nic = Interface { has_xdp: true, ..on(&[IGB]) };
        let closed = Constraints { may_reset_link: false, ..Constraints::NONE };
        assert_eq!(select(Auto, nic, closed), (Hook::Xdp, AttachReason::WaitingForTimeSlot));
        assert_eq!(select(Auto, nic, Constraints::NONE), (Hook::Tc, AttachReason::DriverMayResetLink));
    }

    #[test]
    fn setting_overrides_device_class_but_not_vlan_isolation() {
        for class in [IGB, Paravirtual, Software] {
            for hook in [Hook::Xdp, Hook::Tc] {
                assert_eq!(select(Forced(hook), on(&[class]), Constraints::NONE), (hook, AttachReason::Configured));
            }
        }
        let trunk = Interface { hides_vlan_tags: true, ..on(&[IGB]) };
        assert_eq!(select(Forced(Hook::Xdp), trunk, Constraints::NONE), (Hook::Tc, AttachReason::VlanTagsHidden));
    }

    #[test]
    fn xdp_is_released_to_cilium_and_unchanged_while_its_settings_are_unknown() {
        for preference in [Auto, PreferXdp] {
            for (has_xdp, current) in [(true, Hook::Xdp), (false, Hook::Tc)] {
                let nic = Interface { has_xdp, ..on(&[IGC]) };
                let with =
                    |cilium_needs_xdp| select(preference, nic, Constraints { cilium_needs_xdp, ..Constraints::NONE });
                assert_eq!(with(Some(true)), (Hook::Tc, AttachReason::ReservedForCilium));
                assert_eq!(with(None), (current, AttachReason::WaitingForTimeSlot));
            }
        }
    }

    #[test]
    fn xdp_is_left_to_calico_unless_forced() {
        let calico = Constraints { has_calico: true, ..Constraints::NONE };
        for preference in [Auto, PreferXdp] {
            for nic in [on(&[IGB]), on(&[IGC]), Interface { has_xdp: true, ..on(&[IGC]) }] {
                assert_eq!(select(preference, nic, calico), (Hook::Tc, AttachReason::ReservedForCalico));
            }
        }
        assert_eq!(select(Forced(Hook::Xdp), on(&[IGC]), calico).0, Hook::Xdp);
    }

    #[test]
    fn virtual_nic_releases_xdp_without_time_slot() {
        let nic = Interface { has_xdp: true, ..on(&[Paravirtual]) };
        let unknown = Constraints { cilium_needs_xdp: None, may_reset_link: false, ..Constraints::NONE };
        assert_eq!(select(Auto, nic, unknown).0, Hook::Tc);
    }

    #[test]
    fn additional_interface_keeps_its_hook() {
        let additional = Constraints { is_additional: true, ..Constraints::NONE };
        assert_eq!(select(PreferXdp, on(&[IGB]), additional), (Hook::Tc, AttachReason::AdditionalInterface));
        assert_eq!(select(PreferXdp, Interface { has_xdp: true, ..on(&[IGB]) }, additional).0, Hook::Xdp);
    }

    proptest! {
        #[test]
        fn selection_attempts_at_most_one_change_and_resets_links_only_in_time_slot(
            preference in sample::select(vec![Auto, PreferXdp]),
            devices in vec(sample::select(vec![IGB, IGC, IGC, Paravirtual, Software]), 0..3),
            (has_xdp, supports_xdp, is_additional, has_calico) in any::<(bool, bool, bool, bool)>(),
            cilium_needs_xdp in option::of(any::<bool>()),
            time_slots in vec(any::<bool>(), 10),
        ) {
            let mut interface = Interface { has_xdp, ..on(&devices) };
            let mut attempts = 0;
            for may_reset_link in time_slots {
                let constraints = Constraints { cilium_needs_xdp, has_calico, is_additional, may_reset_link };
                let wants_xdp = select(preference, interface, constraints).0 == Hook::Xdp;
                if wants_xdp != interface.has_xdp {
                    prop_assert!(may_reset_link || !devices.iter().any(DeviceClass::is_physical));
                    prop_assert!(!wants_xdp || preference == PreferXdp || !devices.contains(&IGB));
                    attempts += 1;
                    interface.has_xdp = wants_xdp && supports_xdp;
                    interface.has_xdp_failed = wants_xdp && !supports_xdp;
                }
            }
            prop_assert!(attempts <= 1);
        }
    }
}
