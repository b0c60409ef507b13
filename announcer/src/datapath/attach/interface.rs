//! Reads the interface attributes that determine how the datapath can be attached.

use std::{
    ffi::{CStr, CString},
    io,
};

use announcer_core::hook_selection::{DeviceClass, Linux};
use aya::util::KernelVersion;

use super::rtnetlink::request;
use crate::datapath::device;

// From <linux/rtnetlink.h>, <linux/if_link.h>.
const RTM_NEWLINK: u16 = 16;
const RTM_GETLINK: u16 = 18;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_SLAVE_KIND: u16 = 4;
const IFLA_XDP: u16 = 43;
const IFLA_XDP_ATTACHED: u16 = 2;
const IFLA_XDP_PROG_ID: u16 = 4;
const XDP_ATTACHED_SKB: u8 = 2;
/// Size of `struct ifinfomsg` in bytes.
const LINK_HEADER: usize = 16;
/// Mask that strips the flag bits from a netlink attribute type.
const TYPE: u16 = 0x3FFF;

/// Kinds of master devices that receive all traffic from their member interfaces. Frames reach the IP stack through the
/// master device, never through the member itself.
const TRAFFIC_MASTERS: [&str; 3] = ["bridge", "bond", "team"];

/// The attributes of an interface that affect how the datapath is attached to it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Interface {
    /// The kind of a software device, such as `veth`. `None` for a NIC.
    kind: Option<String>,
    /// ID of the attached XDP program.
    pub(super) xdp: Option<u32>,
    /// Whether the attached XDP program runs in generic mode.
    pub(super) generic: bool,
    /// Index and kind of the master device, if the interface is a member of one, such as a bridge or bond.
    pub(super) master: Option<(u32, String)>,
}

impl Interface {
    /// Reads the attributes of the interface with this index, in the calling thread's network namespace.
    ///
    /// # Errors
    /// Returns ENODEV if the interface does not exist, or the error of a failed system call.
    pub(super) fn read(index: u32) -> io::Result<Self> {
        let mut query = Vec::with_capacity(LINK_HEADER);
        // Family, padding, type.
        query.extend([0; 4]);
        query.extend(index.to_ne_bytes());
        // Flags, change mask.
        query.extend([0; 8]);
        let reply = request((RTM_GETLINK, RTM_NEWLINK), &query)?;
        Ok(Self::parse(reply.get(LINK_HEADER..).unwrap_or_default()))
    }

    /// Parses the netlink attributes of the kernel's reply to `RTM_GETLINK`.
    fn parse(attributes: &[u8]) -> Self {
        let number = |value: Option<&[u8]>| Some(u32::from_ne_bytes(value?.try_into().ok()?));
        let text = |value: Option<&[u8]>| {
            Some(String::from_utf8_lossy(value?).trim_end_matches('\0').to_owned()).filter(|text| !text.is_empty())
        };
        let xdp = attribute(attributes, IFLA_XDP).unwrap_or_default();
        let info = attribute(attributes, IFLA_LINKINFO).unwrap_or_default();
        Self {
            kind: text(attribute(info, IFLA_INFO_KIND)),
            xdp: number(attribute(xdp, IFLA_XDP_PROG_ID)),
            generic: attribute(xdp, IFLA_XDP_ATTACHED) == Some(&[XDP_ATTACHED_SKB]),
            master: number(attribute(attributes, IFLA_MASTER)).zip(text(attribute(info, IFLA_INFO_SLAVE_KIND))),
        }
    }

    /// Whether an XDP program runs in the interface's driver.
    pub(super) fn has_native_xdp(&self) -> bool {
        self.xdp.is_some() && !self.generic
    }

    /// Returns the class of this interface's device or, for a bond, of each member. `name` is the interface's name.
    pub(super) fn devices(&self, name: &str) -> Vec<DeviceClass> {
        if self.kind.as_deref() != Some("bond") {
            return vec![self.class(name)];
        }
        let members = device::bond_members(name);
        members.iter().filter_map(|member| Some(Self::read(index_of(member)?).ok()?.class(member))).collect()
    }

    fn class(&self, name: &str) -> DeviceClass {
        DeviceClass::of(&device::driver(name).unwrap_or_default(), self.kind.as_deref(), kernel())
    }

    /// Index and kind of the master device that receives this interface's traffic.
    pub(super) fn traffic_master(&self) -> Option<&(u32, String)> {
        self.master.as_ref().filter(|(_, kind)| TRAFFIC_MASTERS.contains(&kind.as_str()))
    }
}

/// Returns the version of the running kernel. An unreadable version counts as older than all others.
fn kernel() -> Linux {
    let [_, major, minor, _patch] = KernelVersion::current().map_or(0, KernelVersion::code).to_be_bytes();
    Linux(major, minor)
}

/// The index of the named interface in this thread's network namespace.
pub(super) fn index_of(link: &str) -> Option<u32> {
    let name = CString::new(link).ok()?;
    // SAFETY: the name is NUL-terminated and lives until the call returns.
    Some(unsafe { libc::if_nametoindex(name.as_ptr()) }).filter(|index| *index != 0)
}

/// The name of the interface with this index in this thread's network namespace.
pub(super) fn name_of(index: u32) -> Option<String> {
    let mut name = [0; libc::IF_NAMESIZE];
    // SAFETY: the buffer is as large as the call requires. The call returns null or the buffer, NUL-terminated.
    let found = unsafe { libc::if_indextoname(index, name.as_mut_ptr()) };
    // SAFETY: a non-null result points to the NUL-terminated buffer.
    (!found.is_null()).then(|| unsafe { CStr::from_ptr(found) }.to_string_lossy().into_owned())
}

/// Formats a BPF program's name and ID for messages.
pub(super) fn describe_program(id: u32) -> String {
    let name = aya::programs::loaded_programs()
        .flatten()
        .find(|program| program.id() == id)
        .and_then(|program| program.name_as_str().map(str::to_owned));
    match name {
        Some(name) => format!("{name}, id {id}"),
        None => format!("id {id}"),
    }
}

/// Returns the value of the attribute of type `wanted` in a netlink attribute list (TLVs padded to four bytes).
fn attribute(mut list: &[u8], wanted: u16) -> Option<&[u8]> {
    while let [l0, l1, t0, t1, ..] = list {
        let length = usize::from(u16::from_ne_bytes([*l0, *l1]));
        let value = list.get(4..length)?;
        if u16::from_ne_bytes([*t0, *t1]) & TYPE == wanted {
            return Some(value);
        }
        list = list.get(length.next_multiple_of(4)..)?;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a netlink attribute, including its header and padding.
    fn with(kind: u16, value: &[u8]) -> Vec<u8> {
        let mut bytes = ((value.len() + 4) as u16).to_ne_bytes().to_vec();
        bytes.extend(kind.to_ne_bytes());
        bytes.extend(value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    #[test]
    fn netlink_attribute_lookup_finds_values_and_stops_at_malformed_data() {
        let list = [5, 0, 1, 0, 9, 0, 0, 0, 8, 0, 43, 0x80, 1, 2, 3, 4];
        assert_eq!(attribute(&list, 43), Some(&[1, 2, 3, 4][..]));
        assert_eq!(attribute(&list, 1), Some(&[9][..]));
        assert_eq!(attribute(&list[..14], 43), None);
        assert_eq!(attribute(&[0, 0, 1, 0, 1, 0], 2), None);
    }

    #[test]
    fn reads_loopback_and_reports_enodev_for_missing_interface() {
        let interface = Interface::read(1).unwrap();
        assert_eq!((interface.xdp, interface.master), (None, None));
        assert_eq!(Interface::read(i32::MAX as u32).unwrap_err().raw_os_error(), Some(libc::ENODEV));
        assert_eq!(name_of(1).and_then(|name| index_of(&name)), Some(1));
    }

    #[test]
    fn kernel_version_matches_release() {
        let Linux(major, minor) = kernel();
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
        let numbers: Vec<&str> = release.split(|c: char| !c.is_ascii_digit()).take(2).collect();
        assert_eq!(numbers, [major.to_string(), minor.to_string()]);
    }

    #[test]
    fn bridge_counts_as_master_device_that_receives_traffic_but_vrf_does_not() {
        let port = |kind: &[u8]| {
            let info = with(IFLA_LINKINFO, &with(IFLA_INFO_SLAVE_KIND, kind));
            Interface::parse(&[with(IFLA_MASTER, &7_u32.to_ne_bytes()), info].concat())
        };
        assert_eq!(port(b"bridge\0").traffic_master(), Some(&(7, "bridge".to_owned())));
        assert_eq!(port(b"vrf\0").traffic_master(), None);
    }
}
