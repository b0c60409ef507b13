//! A stand-in for the way Cilium serves a Gateway on one node.
//!
//! It follows Cilium 1.19. Cilium's tc program does not translate a packet to a Gateway, but marks it and passes it to
//! the node's network stack (`bpf/lib/nodeport.h`). There, a TPROXY rule assigns the packet to Envoy's listener on the
//! loopback address, another rule matches the packets of transparent sockets, and the mark 0x200 selects routing table
//! 2004, which delivers them locally (`pkg/datapath/iptables`). Envoy's sockets therefore have the VIP as their local
//! address. The chart's `cilium-envoy` DaemonSet has its health endpoint on port 9878.
//!
//! The stand-in has no tc program, and matches the port instead of the mark. It does not cover the variant in which the
//! tc program first hairpins the packet through `cilium_net`: older releases, `bpf.tproxy`, and bridges.

use std::{
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    os::fd::AsRawFd,
    thread,
    time::Duration,
};

use anyhow::{Context, ensure};
use socket2::{Domain, Socket, Type};

use crate::{
    lab::{Node, Process, RunId, traffic::server},
    wait::wait_for,
};

/// The port of Envoy's listener. Cilium allocates one between 10000 and 20000.
const PROXY_PORT: u16 = 14_000;
const HEALTH_PORT: u16 = 9_878;

/// Starts Envoy on `node`, and redirects the node's incoming TCP connections to `port` to it. Its responses carry the
/// node's name. The rules stay when the process is dropped, as they do when Envoy crashes.
pub fn start(run: RunId, node: &Node, port: u16) -> anyhow::Result<Process> {
    if !node.namespace.text("nft list tables")?.contains("cilium") {
        let rules = [("ip", "ipv4", "127.0.0.1"), ("ip6", "ipv6", "[::1]")].map(|(family, protocol, loopback)| {
            format!("meta nfproto {protocol} tcp dport {port} tproxy {family} to {loopback}:{PROXY_PORT} meta mark set 0x200 ;")
        });
        let hook = "type filter hook prerouting priority mangle ; socket transparent 1 meta mark set 0x200 accept ;";
        node.namespace.text(&format!("nft table inet cilium {{ chain proxy {{ {hook} {} }} ; }}", rules.join(" ")))?;
        for family in ["-4", "-6"] {
            node.namespace.text(&format!("ip {family} rule add fwmark 0x200/0xf00 lookup 2004"))?;
            node.namespace.text(&format!("ip {family} route add local default dev lo table 2004"))?;
        }
    }
    let mut command = node.namespace.command("/proc/self/exe");
    command.args(["envoy", "--name", &node.name]);
    let envoy = Process::start(run, &format!("envoy-{}", node.name), command)?;
    wait_for("Envoy listens", Duration::from_secs(20), || {
        Ok(node.namespace.text(&format!("ss -Hltn sport {HEALTH_PORT}"))?.contains("LISTEN"))
    })?;
    Ok(envoy)
}

/// Runs the test server on transparent listeners, and the health endpoint, until the process is killed.
pub fn serve(name: &str) -> anyhow::Result<()> {
    for loopback in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
        let (listener, name) = (listen_transparently((loopback, PROXY_PORT).into())?, name.into());
        thread::spawn(move || server::serve_listener(&name, &listener));
    }
    let health = TcpListener::bind((Ipv4Addr::LOCALHOST, HEALTH_PORT)).context("binding the health port")?;
    for mut stream in health.incoming().flatten() {
        let mut request = [0; 512];
        let Ok(length) = stream.read(&mut request) else { continue };
        // Envoy rejects HTTP/1.0 by default.
        let is_http_1_1 = String::from_utf8_lossy(&request[..length]).starts_with("GET /healthz HTTP/1.1\r\n");
        let status = if is_http_1_1 { "200 OK" } else { "426 Upgrade Required" };
        // A client that has disconnected is not a server error.
        let _ = stream.write_all(format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n").as_bytes());
    }
    Ok(())
}

fn listen_transparently(address: SocketAddr) -> anyhow::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    let enabled: libc::c_int = 1;
    // SAFETY: the option's value is an integer of the stated size. The kernel has one flag for both IP families.
    let result = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_IP, libc::IP_TRANSPARENT, (&raw const enabled).cast(), 4)
    };
    ensure!(result == 0, "setting IP_TRANSPARENT: {}", std::io::Error::last_os_error());
    socket.bind(&address.into()).with_context(|| format!("binding {address}"))?;
    socket.listen(1_024)?;
    Ok(socket.into())
}
