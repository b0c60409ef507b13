//! Decides whether an interface uses XDP in addition to tc.
//!
//! The tc programs are always attached, and can handle all traffic. By default, native XDP is added only where it works
//! and does not slow down the node's other traffic. Attaching changes no input except [`Interface::has_xdp`], so the
//! decision cannot oscillate.

/// The drivers of paravirtual NICs, as `ethtool -i` shows them. They deliver coalesced frames of up to 64 KiB, but not
/// to an XDP program: each one disables that offload for all traffic, or rejects the program. See, for example,
/// `virtnet_xdp_set` in the kernel's drivers/net/virtio_net.c.
const PARAVIRTUAL_DRIVERS: [&str; 5] = ["virtio_net", "vmxnet3", "hv_netvsc", "vif", "gve"];

/// The device that receives an interface's frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceClass {
    /// A physical NIC, or an emulated one. It may lose its link for seconds when XDP is attached or detached.
    Physical,
    /// A hypervisor's virtual NIC.
    Paravirtual,
    /// A device that the kernel implements, such as a veth, a VLAN or a bridge. Its frames already have a socket
    /// buffer, so XDP saves nothing. A veth's peer also drops the frames of `XDP_TX` unless it is prepared for them.
    Software,
}

impl DeviceClass {
    /// Classifies a device by its driver, and by its netlink kind (`IFLA_INFO_KIND`), which NICs do not have.
    #[must_use]
    pub fn of(driver: &str, kind: Option<&str>) -> Self {
        if kind.is_some() {
            Self::Software
        } else if PARAVIRTUAL_DRIVERS.contains(&driver) {
            Self::Paravirtual
        } else {
            Self::Physical
        }
    }
}

/// The first hook that receives an interface's frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Xdp,
    Tc,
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
    /// Whether the interface is in use only because a VIP needs it.
    pub is_additional: bool,
    /// Whether this node's time slot for link resets is open.
    pub may_reset_link: bool,
}

impl Constraints {
    /// Constraints that allow any change immediately.
    pub const NONE: Self = Self { cilium_needs_xdp: Some(false), is_additional: false, may_reset_link: true };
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
            Self::AdditionalInterface => "it was selected for a VIP, and attaching XDP could reset its link",
            Self::WaitingForTimeSlot => "an XDP change can reset the link, and must wait for this node's time slot",
        }
    }
}

/// Returns the hook that an interface must use now, and the reason. `configured` is `None` for `--attach-mode auto`.
#[must_use]
pub fn select(configured: Option<Hook>, interface: Interface<'_>, constraints: Constraints) -> (Hook, AttachReason) {
    if interface.hides_vlan_tags && configured != Some(Hook::Tc) {
        // XDP would serve the VIPs on every VLAN of the trunk.
        return (Hook::Tc, AttachReason::VlanTagsHidden);
    }
    if constraints.is_additional && !interface.has_xdp && configured != Some(Hook::Tc) {
        // The creation of a Service must not reset a link.
        return (Hook::Tc, AttachReason::AdditionalInterface);
    }
    if let Some(hook) = configured {
        return (hook, AttachReason::Configured);
    }
    let current = if interface.has_xdp { Hook::Xdp } else { Hook::Tc };
    let may_change = constraints.may_reset_link || !interface.devices.contains(&DeviceClass::Physical);
    match preferred(interface, constraints) {
        Some((hook, reason)) if hook == current || may_change => (hook, reason),
        _ => (current, AttachReason::WaitingForTimeSlot),
    }
}

/// Returns the best hook for an interface, or `None` if that depends on Cilium's configuration, which is not known yet.
fn preferred(interface: Interface<'_>, constraints: Constraints) -> Option<(Hook, AttachReason)> {
    let reason = if interface.devices.is_empty() || interface.devices.contains(&DeviceClass::Software) {
        AttachReason::SoftwareDevice
    } else if interface.devices.contains(&DeviceClass::Paravirtual) {
        AttachReason::VirtualNic
    } else if interface.has_foreign_xdp {
        AttachReason::ForeignXdpProgram
    } else if interface.has_xdp_failed {
        AttachReason::XdpFailed
    } else if constraints.cilium_needs_xdp? {
        AttachReason::ReservedForCilium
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
        *,
    };

    fn on(devices: &[DeviceClass]) -> Interface<'_> {
        Interface { devices, ..Interface::default() }
    }

    #[test]
    fn auto_uses_xdp_only_if_all_devices_are_physical() {
        let (igb, virtio) = (DeviceClass::of("igb", None), DeviceClass::of("virtio_net", None));
        let veth = DeviceClass::of("veth", Some("veth"));
        let auto = |devices: &[DeviceClass]| select(None, on(devices), Constraints::NONE);
        assert_eq!(auto(&[igb]), (Hook::Xdp, AttachReason::PhysicalNic));
        assert_eq!(auto(&[igb, igb]), (Hook::Xdp, AttachReason::PhysicalNic));
        assert_eq!(auto(&[igb, virtio]), (Hook::Tc, AttachReason::VirtualNic));
        assert_eq!(auto(&[veth]), (Hook::Tc, AttachReason::SoftwareDevice));
        assert_eq!(auto(&[]), (Hook::Tc, AttachReason::SoftwareDevice));
    }

    #[test]
    fn setting_overrides_device_class_but_not_vlan_isolation() {
        for class in [Physical, Paravirtual, Software] {
            for hook in [Hook::Xdp, Hook::Tc] {
                assert_eq!(select(Some(hook), on(&[class]), Constraints::NONE), (hook, AttachReason::Configured));
            }
        }
        let trunk = Interface { hides_vlan_tags: true, ..on(&[Physical]) };
        assert_eq!(select(Some(Hook::Xdp), trunk, Constraints::NONE), (Hook::Tc, AttachReason::VlanTagsHidden));
    }

    #[test]
    fn xdp_is_released_to_cilium_and_unchanged_while_its_settings_are_unknown() {
        for (has_xdp, current) in [(true, Hook::Xdp), (false, Hook::Tc)] {
            let nic = Interface { has_xdp, ..on(&[Physical]) };
            let with = |cilium_needs_xdp| select(None, nic, Constraints { cilium_needs_xdp, ..Constraints::NONE });
            assert_eq!(with(Some(true)), (Hook::Tc, AttachReason::ReservedForCilium));
            assert_eq!(with(None), (current, AttachReason::WaitingForTimeSlot));
        }
    }

    #[test]
    fn virtual_nic_releases_xdp_without_time_slot() {
        let nic = Interface { has_xdp: true, ..on(&[Paravirtual]) };
        let unknown = Constraints { cilium_needs_xdp: None, is_additional: false, may_reset_link: false };
        assert_eq!(select(None, nic, unknown).0, Hook::Tc);
    }

    #[test]
    fn additional_interface_keeps_its_hook() {
        let additional = Constraints { is_additional: true, ..Constraints::NONE };
        assert_eq!(select(None, on(&[Physical]), additional), (Hook::Tc, AttachReason::AdditionalInterface));
        assert_eq!(select(None, Interface { has_xdp: true, ..on(&[Physical]) }, additional).0, Hook::Xdp);
    }

    proptest! {
        #[test]
        fn auto_attempts_at_most_one_change_and_resets_links_only_in_time_slot(
            devices in vec(sample::select(vec![Physical, Physical, Paravirtual, Software]), 0..3),
            (has_xdp, supports_xdp, is_additional) in any::<(bool, bool, bool)>(),
            cilium_needs_xdp in option::of(any::<bool>()),
            time_slots in vec(any::<bool>(), 10),
        ) {
            let mut interface = Interface { has_xdp, ..on(&devices) };
            let mut attempts = 0;
            for may_reset_link in time_slots {
                let constraints = Constraints { cilium_needs_xdp, is_additional, may_reset_link };
                let wants_xdp = select(None, interface, constraints).0 == Hook::Xdp;
                if wants_xdp != interface.has_xdp {
                    prop_assert!(may_reset_link || !devices.contains(&Physical));
                    attempts += 1;
                    interface.has_xdp = wants_xdp && supports_xdp;
                    interface.has_xdp_failed = wants_xdp && !supports_xdp;
                }
            }
            prop_assert!(attempts <= 1);
        }
    }
}
