//! Configures interfaces with ioctl(2), for VMs without `ip`.

use std::{io, mem::zeroed, net::UdpSocket, os::fd::AsRawFd};

use announcer_core::state::{Link, Mac};
use anyhow::{Context, ensure};

/// Brings an interface up.
pub(super) fn set_up(name: &str) -> anyhow::Result<()> {
    let mut request = request(name)?;
    call(libc::SIOCGIFFLAGS, &mut request).with_context(|| format!("reading the flags of {name}"))?;
    // SAFETY: the kernel has filled this field of the union.
    unsafe { request.ifr_ifru.ifru_flags |= libc::IFF_UP as libc::c_short };
    call(libc::SIOCSIFFLAGS, &mut request).with_context(|| format!("bringing {name} up"))
}

pub(super) fn set_mtu(name: &str, mtu: u32) -> anyhow::Result<()> {
    let mut request = request(name)?;
    request.ifr_ifru.ifru_mtu = i32::try_from(mtu)?;
    call(libc::SIOCSIFMTU, &mut request).with_context(|| format!("setting the MTU of {name} to {mtu}"))
}

/// Reads an interface's index, MAC address and MTU from sysfs. The returned value has no IP addresses.
pub(super) fn read(name: &str) -> anyhow::Result<Link> {
    let text = |what: &str| {
        let path = format!("/sys/class/net/{name}/{what}");
        std::fs::read_to_string(&path).map(|text| text.trim().to_owned()).with_context(|| path)
    };
    let mac: Mac = text("address")?.parse().map_err(anyhow::Error::msg)?;
    Ok(Link {
        name: name.to_owned(),
        index: text("ifindex")?.parse()?,
        mac,
        mtu: text("mtu")?.parse()?,
        up: true,
        addresses: Vec::new(),
        gateways: Vec::new(),
        attached: None,
    })
}

fn request(name: &str) -> anyhow::Result<libc::ifreq> {
    // SAFETY: the structure is integers and bytes only.
    let mut request: libc::ifreq = unsafe { zeroed() };
    // The last byte stays 0.
    ensure!(name.len() < request.ifr_name.len(), "interface name {name} is too long");
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    Ok(request)
}

fn call(what: libc::Ioctl, request: &mut libc::ifreq) -> io::Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    // SAFETY: these requests read and write one ifreq.
    if unsafe { libc::ioctl(socket.as_raw_fd(), what, std::ptr::from_mut(request)) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
