//! A stand-in for the way Cilium serves a Gateway on one node.
//!
//! It follows Cilium 1.19. Cilium's tc program does not translate a packet to a Gateway, but marks it and passes it to
//! the node's network stack (`bpf/lib/nodeport.h`). There, a TPROXY rule assigns the packet to Envoy's listener on the
//! loopback address, another rule matches the packets of transparent sockets, and the mark 0x200 selects routing table
//! 2004, which delivers them locally (`pkg/datapath/iptables`). Envoy's sockets therefore have the VIP as their local
//! address. The chart's `cilium-envoy` DaemonSet has its health endpoint on port 9878.
//!
//! Cilium starts in steps that are many seconds apart, so each is a separate call: it [pins its maps](pin_maps), its
//! [`HealthPort`] opens, it [attaches](attach) its program, and it [redirects](redirect) the Gateway. Envoy
//! [starts](start_envoy) independently.
//! Any update of the Service [interrupts](follow_service) the redirect. With L2 announcements, Cilium also
//! [answers ARP](crate::support::lab::wire::answer_arp), including announcements.
//!
//! The stand-in matches the port instead of the mark, and uses a routing rule in place of the socket load balancer,
//! which connects the node's own sockets to Envoy (`bpf/bpf_sock.c`). It does not cover the variant in which the tc
//! program first hairpins the packet through `cilium_net`: older releases, `bpf.tproxy`, and bridges.

use std::{
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    os::fd::AsRawFd,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::json;
use socket2::{Domain, Socket, Type};

use crate::support::{
    kube::{Api, Kind, objects::NAMESPACE},
    lab::{
        Lab, Node, Process, RunId,
        foreign::{Foreign, Place, pin_map},
        traffic::server,
    },
    wait::wait_for,
};

/// The port of Envoy's listener. Cilium allocates one between 10000 and 20000.
const PROXY_PORT: u16 = 14_000;
const HEALTH_PORT: u16 = 9_878;
/// The interface that Cilium's `devices` setting selects.
const DEVICE: &str = "eth0";
/// How long the redirect is missing after an update of the Service.
const LAPSE: Duration = Duration::from_millis(100);

/// Creates the ConfigMap of a Cilium that replaces kube-proxy.
pub fn configure(api: &Api) -> anyhow::Result<()> {
    let metadata = json!({"name": "cilium-config", "namespace": "kube-system"});
    let data = json!({"kube-proxy-replacement": "true", "external-envoy-proxy": "true"});
    api.apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})).map(drop)
}

/// Responds like `/healthz` of a ready Cilium agent on its default port. The port is closed after this value is
/// dropped, as it is while Cilium starts.
#[derive(Debug)]
pub struct HealthPort {
    running: Option<(Arc<()>, JoinHandle<()>)>,
}

impl HealthPort {
    pub fn start(node: &Node) -> anyhow::Result<Self> {
        let listener = node.namespace.run(|| TcpListener::bind("127.0.0.1:9879"))?;
        listener.set_nonblocking(true)?;
        let handle = Arc::new(());
        let needed = Arc::downgrade(&handle);
        let thread = thread::spawn(move || {
            while needed.strong_count() > 0 {
                // The agent repeats a request that fails.
                let _ = listener.accept().and_then(|(mut stream, _)| {
                    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
                    stream.read(&mut [0; 512]).and_then(|_| stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n"))
                });
                thread::sleep(Duration::from_millis(20));
            }
        });
        Ok(Self { running: Some((handle, thread)) })
    }
}

impl Drop for HealthPort {
    fn drop(&mut self) {
        if let Some((handle, thread)) = self.running.take() {
            drop(handle);
            let _ = thread.join();
        }
    }
}

/// Pins one of Cilium's maps. The lab's nodes share one BPF file system, so a node's pin directory serves as its root.
pub fn pin_maps(lab: &Lab, node: &Node) -> anyhow::Result<()> {
    pin_map(&lab.bpffs(node).join("tc/globals/cilium_metrics"))
}

/// Attaches Cilium's program to its device, and pins the link (`pkg/datapath/loader/tcx.go`).
pub fn attach(lab: &Lab, node: &Node) -> anyhow::Result<Foreign> {
    let pin = lab.bpffs(node).join(format!("cilium/devices/{DEVICE}/links/cil_from_netdev"));
    Foreign::named(&node.namespace, DEVICE, Place::TcxIngress, "cil_from_netdev")?.pinned_at(pin)
}

/// Redirects TCP connections to `port` to Envoy, if they arrive on Cilium's device or come from the node itself.
pub fn redirect(node: &Node, port: u16) -> anyhow::Result<()> {
    let run = |command: &str| node.namespace.text(command);
    if !run("nft list tables")?.contains("cilium") {
        let hook = "type filter hook prerouting priority mangle ; socket transparent 1 meta mark set 0x200 accept ;";
        let jump = format!("iifname {{ {DEVICE}, lo }} jump gateway ;");
        run(&format!("nft table inet cilium {{ chain gateway {{ }} ; chain proxy {{ {hook} {jump} }} ; }}"))?;
        for (family, loopback) in [("-4", "127.0.0.1"), ("-6", "::1")] {
            run(&format!("ip {family} rule add fwmark 0x200/0xf00 lookup 2004"))?;
            run(&format!("ip {family} rule add from {loopback} lookup 2004"))?;
            run(&format!("ip {family} route add local default dev lo table 2004"))?;
        }
    }
    let rules = [("ip", "ipv4", "127.0.0.1"), ("ip6", "ipv6", "[::1]")].map(|(family, protocol, loopback)| {
        let action = format!("tproxy {family} to {loopback}:{PROXY_PORT} meta mark set 0x200");
        format!("add rule inet cilium gateway meta nfproto {protocol} tcp dport {port} {action}")
    });
    run(&format!("nft {}", rules.join(" ; "))).map(drop)
}

/// Removes the redirect, as a restart of Cilium does. Open connections are not affected.
pub fn remove_redirect(node: &Node) -> anyhow::Result<()> {
    node.namespace.text("nft flush chain inet cilium gateway").map(drop)
}

/// Runs `action`, and meanwhile interrupts the redirect of `port` on `nodes` whenever `service` is updated. Returns the
/// number of interruptions.
pub fn follow_service(
    api: &Api,
    (service, port): (&str, u16),
    nodes: &[Node],
    action: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<usize> {
    let read = || api.get(Kind::Service, Some(NAMESPACE), service);
    let (mut last, running) = (read()?, Arc::new(()));
    let needed = Arc::downgrade(&running);
    let follow = || {
        let mut lapses = 0;
        while needed.strong_count() > 0 {
            thread::sleep(LAPSE);
            if std::mem::replace(&mut last, read()?) != last {
                nodes.iter().try_for_each(remove_redirect)?;
                thread::sleep(LAPSE);
                nodes.iter().try_for_each(|node| redirect(node, port))?;
                lapses += 1;
            }
        }
        anyhow::Ok(lapses)
    };
    thread::scope(|threads| {
        let follower = threads.spawn(follow);
        let result = action();
        drop(running);
        result.and(follower.join().ok().context("the stand-in for Cilium panicked")?)
    })
}

/// Starts Envoy on `node`. Its responses carry the node's name.
pub fn start_envoy(run: RunId, node: &Node) -> anyhow::Result<Process> {
    let mut command = node.namespace.command("/proc/self/exe");
    command.args(["envoy", "--name", &node.name]);
    let envoy = Process::start(run, &format!("envoy-{}", node.name), command)?;
    wait_for("Envoy listens", Duration::from_secs(20), || {
        Ok(node.namespace.text(&format!("ss -Hltn sport {HEALTH_PORT}"))?.contains("LISTEN"))
    })?;
    Ok(envoy)
}

/// Runs the test server on transparent listeners, and the health endpoint, until the process is killed.
pub fn serve_envoy(name: &str) -> anyhow::Result<()> {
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
