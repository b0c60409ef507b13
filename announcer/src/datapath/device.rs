//! Device properties of an interface: driver, MTU, bond members, VLANs and VLAN offload.

use std::{ffi::CStr, io, os::fd::AsRawFd};

use socket2::{Domain, Socket, Type};

// From <linux/sockios.h>, <linux/ethtool.h>.
const SIOCETHTOOL: libc::Ioctl = 0x8946;
const ETHTOOL_GDRVINFO: u32 = 3;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_SFLAGS: u32 = 0x26;
const ETH_FLAG_RXVLAN: u32 = 1 << 8;

/// Drivers of virtual interfaces that receive frames from another device. That device may already have stripped the
/// VLAN tag, regardless of the virtual interface's `rx-vlan-offload` setting.
const FORWARDING_DRIVERS: [&str; 3] = ["veth", "bonding", "team"];

/// Mirrors the kernel's `struct ethtool_drvinfo`.
#[repr(C)]
struct DriverInfo {
    command: u32,
    driver: [u8; 32],
    _rest: [u8; 160],
}

/// Mirrors the kernel's `struct ethtool_value`.
#[repr(C)]
struct EthtoolValue {
    command: u32,
    data: u32,
}

/// Returns an interface's name, or `interface <index>` if the interface no longer exists.
#[must_use]
pub fn interface_name(index: u32) -> String {
    let mut name = [0; libc::IF_NAMESIZE];
    // SAFETY: the buffer is as large as the call requires.
    let found = unsafe { libc::if_indextoname(index, name.as_mut_ptr()) };
    if found.is_null() {
        return format!("interface {index}");
    }
    // SAFETY: the call has written a NUL-terminated string into the buffer.
    unsafe { CStr::from_ptr(name.as_ptr()) }.to_string_lossy().into_owned()
}

/// Whether the interface is a virtio NIC.
pub(super) fn is_virtio(link: &str) -> bool {
    driver(link).is_ok_and(|driver| driver == "virtio_net")
}

/// Whether the interface exists, and its packets have no Ethernet header.
pub(super) fn is_layer3(link: &str) -> bool {
    let Ok(mut request) = link_request(link) else { return false };
    // SAFETY: SIOCGIFHWADDR writes only `ifru_hwaddr`, which is read only if the call succeeds.
    unsafe {
        ioctl(libc::SIOCGIFHWADDR, &mut request).is_ok() && request.ifr_ifru.ifru_hwaddr.sa_family != libc::ARPHRD_ETHER
    }
}

/// The interface's MTU in bytes.
pub(super) fn mtu(link: &str) -> io::Result<u32> {
    let mut request = link_request(link)?;
    // SAFETY: the kernel writes a number into the request.
    unsafe { ioctl(libc::SIOCGIFMTU, &mut request) }?;
    // SAFETY: the kernel has filled this field of the union.
    u32::try_from(unsafe { request.ifr_ifru.ifru_mtu }).map_err(|_| io::ErrorKind::InvalidData.into())
}

pub(super) fn set_mtu(link: &str, mtu: u32) -> io::Result<()> {
    let mut request = link_request(link)?;
    request.ifr_ifru.ifru_mtu = i32::try_from(mtu).map_err(|_| io::ErrorKind::InvalidInput)?;
    // SAFETY: the request holds the number itself, not a pointer.
    unsafe { ioctl(libc::SIOCSIFMTU, &mut request) }
}

/// Whether the device strips VLAN tags from received frames.
#[must_use]
pub fn has_rx_vlan_offload(link: &str) -> bool {
    ethtool_flags(link).is_ok_and(|flags| flags & ETH_FLAG_RXVLAN != 0)
}

/// Whether disabling `rx-vlan-offload` has any effect with this driver.
pub(super) fn can_change_rx_vlan_offload(link: &str) -> bool {
    driver(link).is_ok_and(|driver| !FORWARDING_DRIVERS.contains(&driver.as_str()))
}

/// Enables or disables `rx-vlan-offload`. Fails if the driver does not allow it.
pub(super) fn set_rx_vlan_offload(link: &str, on: bool) -> io::Result<()> {
    let flags = ethtool_flags(link)? & !ETH_FLAG_RXVLAN | if on { ETH_FLAG_RXVLAN } else { 0 };
    ethtool_value(link, EthtoolValue { command: ETHTOOL_SFLAGS, data: flags }).map(drop)
}

fn ethtool_flags(link: &str) -> io::Result<u32> {
    ethtool_value(link, EthtoolValue { command: ETHTOOL_GFLAGS, data: 0 })
}

fn ethtool_value(link: &str, mut value: EthtoolValue) -> io::Result<u32> {
    let mut request = link_request(link)?;
    request.ifr_ifru.ifru_data = (&raw mut value).cast();
    // SAFETY: the request points to a live ethtool_value.
    unsafe { ioctl(SIOCETHTOOL, &mut request) }?;
    Ok(value.data)
}

/// The VLAN interfaces on top of an interface.
pub(super) fn vlans_on(link: &str) -> Vec<String> {
    // The file exists only if there is a VLAN.
    vlans_in(&std::fs::read_to_string("/proc/thread-self/net/vlan/config").unwrap_or_default(), link)
}

/// Returns the VLAN interfaces whose parent is `link`. `table` is the content of `/proc/net/vlan/config`, with lines
/// such as `eth0.7 | 7 | eth0`.
fn vlans_in(table: &str, link: &str) -> Vec<String> {
    let columns = table.lines().map(|line| line.split('|').map(str::trim).collect::<Vec<_>>());
    columns.filter(|columns| columns.len() == 3 && columns[2] == link).map(|columns| columns[0].to_owned()).collect()
}

/// The member interfaces of a bond.
pub(super) fn bond_members(bond: &str) -> Vec<String> {
    let status = std::fs::read_to_string(format!("/proc/thread-self/net/bonding/{bond}")).unwrap_or_default();
    status.lines().filter_map(|line| line.strip_prefix("Slave Interface: ")).map(str::to_owned).collect()
}

/// Whether the interface is a Linux bridge.
#[must_use]
pub fn is_bridge(link: &str) -> bool {
    driver(link).is_ok_and(|driver| driver == "bridge")
}

/// The name of the interface's driver, as `ethtool -i` shows it.
pub(super) fn driver(link: &str) -> io::Result<String> {
    let mut info = DriverInfo { command: ETHTOOL_GDRVINFO, driver: [0; 32], _rest: [0; 160] };
    let mut request = link_request(link)?;
    request.ifr_ifru.ifru_data = (&raw mut info).cast();
    // SAFETY: the request points to a live ethtool_drvinfo.
    unsafe { ioctl(SIOCETHTOOL, &mut request) }?;
    Ok(nul_terminated(&info.driver))
}

/// The interface's driver, followed by those of a VLAN's parent and of a bond's members.
pub(super) fn drivers(link: &str) -> Vec<String> {
    let vlan = std::fs::read_to_string(format!("/proc/thread-self/net/vlan/{link}")).unwrap_or_default();
    let parent = vlan.lines().find_map(|line| line.strip_prefix("Device: ")).map(str::to_owned);
    // A parent in another network namespace can have the VLAN's own name, so only one level of VLANs is followed.
    let members = bond_members(parent.as_deref().unwrap_or(link));
    [link.to_owned()].iter().chain(&parent).chain(&members).filter_map(|link| driver(link).ok()).collect()
}

/// An empty ioctl request for an interface.
fn link_request(link: &str) -> io::Result<libc::ifreq> {
    // SAFETY: all zeros is a valid request.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name_bytes(link, libc::IFNAMSIZ)?) {
        *to = from as libc::c_char;
    }
    Ok(request)
}

/// Issues an interface ioctl(2).
///
/// # Safety
/// If this kind of request holds a pointer, it must point to a live structure of the type that the kernel expects.
unsafe fn ioctl(kind: libc::Ioctl, request: &mut libc::ifreq) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    // SAFETY: the request is a valid `ifreq`, and the caller guarantees that any pointer in it is valid.
    if unsafe { libc::ioctl(socket.as_raw_fd(), kind, std::ptr::from_mut(request)) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Returns the bytes of an interface name. Fails if the name and its NUL terminator do not fit in `size` bytes.
fn name_bytes(link: &str, size: usize) -> io::Result<impl Iterator<Item = u8> + '_> {
    if link.len() < size { Ok(link.bytes()) } else { Err(io::ErrorKind::InvalidInput.into()) }
}

fn nul_terminated(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vlans_are_listed_only_for_their_parent_interface() {
        let table = "VLAN Dev name\t | VLAN ID\nName-Type: VLAN_NAME_TYPE_RAW_PLUS_VID_NO_PAD\n\
                     eth0.7         | 7  | eth0\nlan            | 8  | eth0\neth1.7         | 7  | eth1\n";
        assert_eq!(vlans_in(table, "eth0"), ["eth0.7", "lan"]);
        assert_eq!(vlans_in("", "eth0"), [""; 0]);
    }

    #[test]
    fn loopback_has_mtu_and_is_not_virtio() {
        assert!(mtu("lo").is_ok_and(|mtu| mtu >= 1_500) && !is_virtio("lo"));
    }

    #[test]
    fn unknown_interface_has_no_driver_and_no_members() {
        for link in ["", "none", "a-name-that-is-far-too-long-for-a-link"] {
            assert!(driver(link).is_err() && bond_members(link).is_empty());
        }
    }
}
