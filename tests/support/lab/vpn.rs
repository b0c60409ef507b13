//! A simulated VPN between two machines: a TUN device at each end, as in Tailscale, or a TAP device, as in
//! ZeroTier, but without encryption.

use std::{
    ffi::{c_int, c_short},
    fs::File,
    io::{Read, Write},
    os::fd::{AsFd, AsRawFd},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{JoinHandle, spawn},
};

use anyhow::Context;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::{Namespace, RunId};

const DEVICE: &str = "wg0";
/// Number of packets that a device queues. Concurrent bulk transfers overflow the default of 500 while the thread that
/// carries them waits for a CPU.
const QUEUE_LENGTH: usize = 10_000;

/// A VPN tunnel, which is torn down on drop.
#[derive(Debug)]
pub struct Vpn {
    stop: Arc<AtomicBool>,
    carriers: Vec<JoinHandle<()>>,
}

impl Vpn {
    /// Connects a machine's `wg0` to the interface `port` of a hub. Both are TUN devices, down and without addresses.
    pub fn to_hub(machine: &Namespace, hub: &Namespace, port: &str) -> anyhow::Result<Self> {
        Self::between(tunnel(machine, DEVICE, libc::IFF_TUN)?, tunnel(hub, port, libc::IFF_TUN)?)
    }

    /// Connects a node (10.28.0.1, fd00:28::1) and a remote client (10.28.0.2, fd00:28::2), whose default routes use
    /// the VPN. `mode` is `IFF_TUN` or `IFF_TAP`.
    fn connect(node: &Namespace, client: &Namespace, mode: c_int) -> anyhow::Result<Self> {
        let (near, far) = (tunnel(node, DEVICE, mode)?, tunnel(client, DEVICE, mode)?);
        for (machine, number) in [(node, 1), (client, 2)] {
            machine.ip(&[
                format!("addr add 10.28.0.{number}/24 dev {DEVICE}"),
                format!("addr add fd00:28::{number}/64 dev {DEVICE}"),
                format!("link set {DEVICE} mtu 1420 up"),
            ])?;
        }
        client.ip(&["route add default via 10.28.0.1".to_owned(), "route add ::/0 via fd00:28::1".to_owned()])?;
        Self::between(near, far)
    }

    fn between(near: File, far: File) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let ends = [(near.try_clone()?, far.try_clone()?), (far, near)];
        let carriers = ends.map(|(from, to)| {
            let stop = Arc::clone(&stop);
            spawn(move || carry(from, to, &stop))
        });
        Ok(Self { stop, carriers: carriers.into() })
    }
}

impl Drop for Vpn {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.carriers.drain(..).for_each(|carrier| drop(carrier.join()));
    }
}

/// A remote client that reaches the cluster through a VPN terminating on a node.
#[derive(Debug)]
pub struct RoadWarrior {
    pub client: Namespace,
    _vpn: Vpn,
}

impl RoadWarrior {
    /// Creates the client in the run's namespace `name` and connects it to `node`.
    pub fn connect(run: RunId, name: &str, node: &Namespace) -> anyhow::Result<Self> {
        Self::with_mode(run, name, node, libc::IFF_TUN)
    }

    /// Creates the client in the run's namespace `name` and connects it to `node` over a layer 2 VPN.
    pub fn connect_tap(run: RunId, name: &str, node: &Namespace) -> anyhow::Result<Self> {
        Self::with_mode(run, name, node, libc::IFF_TAP)
    }

    fn with_mode(run: RunId, name: &str, node: &Namespace, mode: c_int) -> anyhow::Result<Self> {
        let client = Namespace::create(run, &[name])?.pop().context("no namespace")?;
        let vpn = Vpn::connect(node, &client, mode)?;
        Ok(Self { client, _vpn: vpn })
    }
}

impl Drop for RoadWarrior {
    fn drop(&mut self) {
        // Delete the namespace now, so that its name is free after the node's next boot.
        let _ = super::namespace::ip_batch(None, &[format!("netns del {}", self.client.name())]);
    }
}

/// Creates the TUN or TAP device, which exists while the returned file is open.
fn tunnel(machine: &Namespace, name: &str, mode: c_int) -> anyhow::Result<File> {
    let file = machine.run(|| -> anyhow::Result<File> {
        let file = File::options().read(true).write(true).open("/dev/net/tun").context("opening /dev/net/tun")?;
        // SAFETY: all zeros is a valid `ifreq`.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
            *to = libc::c_char::from_ne_bytes([from]);
        }
        request.ifr_ifru.ifru_flags = (mode | libc::IFF_NO_PI) as c_short;
        // SAFETY: the request takes an `ifreq`, which lives until the call returns.
        nix::errno::Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;
        Ok(file)
    });
    let file = file.with_context(|| format!("creating {name} in {}", machine.name()))?;
    machine.ip(&[format!("link set {name} txqueuelen {QUEUE_LENGTH}")])?;
    Ok(file)
}

fn carry(mut from: File, mut to: File, stop: &AtomicBool) {
    let mut packet = [0; 2048];
    while !stop.load(Ordering::Relaxed) {
        let mut readable = [PollFd::new(from.as_fd(), PollFlags::POLLIN)];
        if poll(&mut readable, PollTimeout::from(100_u8)).is_ok_and(|count| count > 0)
            && let Ok(len) = from.read(&mut packet)
        {
            // Writes fail while the device is down.
            let _ = to.write(&packet[..len]);
        }
    }
}
