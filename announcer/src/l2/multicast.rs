//! Manages static link-layer multicast memberships, like `ip maddress add`.
//!
//! A NIC only receives multicast frames for groups that the interface has joined, and Neighbor Solicitations for an
//! IPv6 VIP are multicast. Static memberships belong to the interface, so they outlive the agent, like the datapath. No
//! other software is known to add static solicited-node memberships (the kernel's own are not static), so announcer
//! treats all of them as its own.

use std::{collections::BTreeSet, fs, io, os::fd::AsRawFd};

use announcer_core::state::Mac;
use socket2::{Domain, Socket, Type};

/// An interface name and a multicast MAC address.
pub(super) type Group = (String, Mac);

/// Path of the kernel's multicast membership table. It uses `thread-self` because threads may be in different network
/// namespaces.
const TABLE: &str = "/proc/thread-self/net/dev_mcast";

/// Adds and removes multicast memberships so that announcer's memberships match `wanted`. Interfaces that no longer
/// exist are skipped. Returns the number of changes.
///
/// # Errors
/// Fails if the membership table cannot be read. If the kernel rejects some entries, the others are still applied and
/// the last error is returned.
pub(super) fn set(wanted: &BTreeSet<Group>) -> io::Result<usize> {
    let present = own_entries(&fs::read_to_string(TABLE)?);
    let mut changed = 0;
    let mut result = Ok(());
    if present == *wanted {
        return Ok(changed);
    }
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    let add = wanted.difference(&present).map(|group| (libc::SIOCADDMULTI, group));
    let remove = present.difference(wanted).map(|group| (libc::SIOCDELMULTI, group));
    for (request, group) in add.chain(remove) {
        match change(&socket, request, group) {
            Ok(()) => changed += 1,
            // The interface or the entry has already been removed.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENOENT)) => {}
            Err(error) => result = Err(error),
        }
    }
    result.map(|()| changed)
}

/// Parses the kernel's multicast membership table and returns the static memberships in solicited-node groups.
/// announcer assumes that it created all such memberships.
fn own_entries(table: &str) -> BTreeSet<Group> {
    let entry = |line: &str| {
        let mut columns = line.split_ascii_whitespace();
        let (link, set_by_user, mac) = (columns.nth(1)?, columns.nth(1)?, columns.next()?);
        let bytes = u64::from_str_radix(mac, 16).ok().filter(|_| mac.len() == 12)?.to_be_bytes();
        let [_, _, mac @ ..] = bytes;
        (set_by_user != "0" && mac[..3] == [0x33, 0x33, 0xff]).then(|| (link.to_owned(), Mac(mac)))
    };
    table.lines().filter_map(entry).collect()
}

fn change(socket: &Socket, request: libc::c_ulong, (link, mac): &Group) -> io::Result<()> {
    // SAFETY: `ifreq` has only integers and a union of integers, for which zeros are valid.
    let mut request_data: libc::ifreq = unsafe { std::mem::zeroed() };
    // The last byte stays zero, as it terminates the name.
    let max_length = request_data.ifr_name.len() - 1;
    for (to, from) in request_data.ifr_name[..max_length].iter_mut().zip(link.bytes()) {
        *to = from as libc::c_char;
    }
    let mut address = libc::sockaddr { sa_family: 0, sa_data: [0; 14] };
    for (to, from) in address.sa_data.iter_mut().zip(mac.0) {
        *to = from as libc::c_char;
    }
    request_data.ifr_ifru.ifru_hwaddr = address;
    // SAFETY: the descriptor is open, and the kernel reads one ifreq, which lives until the call returns.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), request as _, &raw const request_data) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_static_solicited_node_memberships_are_managed() {
        let table = "2    ifb0            1     0     333300000001\n\
                     4    eth0            1     0     3333ff000001\n\
                     4    eth0            2     1     3333ff0000fe\n\
                     4    eth0            1     1     01005e000001\n\
                     5    wg0             1     1     \n";
        assert_eq!(own_entries(table), BTreeSet::from([("eth0".to_owned(), Mac([0x33, 0x33, 0xff, 0, 0, 0xfe]))]));
    }
}
