//! Tests a DHCP pool on a LAN where a host runs a rogue DHCP server.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, SystemTime},
};

use announcer_core::{dhcp::MAX_LEASE_TIME, names, state::DhcpLease};
use anyhow::{Context, ensure};
use serde_json::json;

use super::{address, home, set_pool, shown};
use crate::support::{
    kube::{Binaries, objects},
    lab::{GATEWAY, Namespace, Process, client_address, pod_address},
    runner::Scope,
    wait::{wait_for, wait_until},
};

const WITHIN: Duration = Duration::from_secs(60);
/// Offset of the options in a DHCP message (RFC 2131 section 2).
const OPTIONS: usize = 240;
const DHCPOFFER: u8 = 2;
const DHCPACK: u8 = 5;

/// A rogue DHCP server. It repeats an offer and an acknowledgement of each of its addresses for the last message that it
/// received, about 100 times a second, with a different lease time of more than a century each time.
struct Rogue {
    stop: Arc<AtomicBool>,
    /// Number of replies sent.
    sent: Arc<AtomicU32>,
    thread: Option<JoinHandle<()>>,
}

impl Rogue {
    fn start(host: &Namespace, addresses: Vec<Ipv4Addr>) -> anyhow::Result<Self> {
        let socket = host.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 67)))?;
        // The host may have no default route, which an unbound socket needs to send to 255.255.255.255.
        socket2::SockRef::from(&socket).bind_device(Some(b"eth0"))?;
        socket.set_broadcast(true)?;
        socket.set_read_timeout(Some(Duration::from_millis(10)))?;
        let (stop, sent) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU32::new(0)));
        let (stopped, count) = (Arc::clone(&stop), Arc::clone(&sent));
        let thread = host.spawn(move || {
            let (mut request, mut has_request) = ([0; 1_500], false);
            while !stopped.load(Ordering::Relaxed) {
                has_request |= socket.recv(&mut request).is_ok();
                for ip in addresses.iter().filter(|_| has_request) {
                    for kind in [DHCPOFFER, DHCPACK] {
                        let reply = reply(&request, kind, *ip, u32::MAX - count.load(Ordering::Relaxed));
                        let is_sent = socket.send_to(&reply, (Ipv4Addr::BROADCAST, 68)).is_ok();
                        count.fetch_add(is_sent.into(), Ordering::Relaxed);
                    }
                }
            }
        });
        Ok(Self { stop, sent, thread: Some(thread) })
    }
}

impl Drop for Rogue {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Builds a reply to `request` with a renewal time of 1 s.
fn reply(request: &[u8], kind: u8, ip: Ipv4Addr, lease_secs: u32) -> Vec<u8> {
    let mut header = request[..OPTIONS].to_vec();
    header[0] = 2;
    header[16..20].copy_from_slice(&ip.octets());
    let (server, lease) = (client_address(2).octets(), lease_secs.to_be_bytes());
    [&header[..], &[53, 1, kind, 54, 4], &server, &[51, 4], &lease, &[58, 4, 0, 0, 0, 1, 255]].concat()
}

pub(super) fn contained(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = home(scope, 1)?;
    let (lab, host) = (&cluster.lab, &cluster.lab.clients[1]);
    let is_pending = |service: &str, reason: &str, fact: &str| {
        wait_for(&format!("{service} reports {reason} for {fact}"), WITHIN, || {
            Ok(cluster.condition(service)?.is_some_and(|(_, of, message)| of == reason && message.contains(fact)))
        })
        .with_context(|| format!("{:?}", cluster.condition(service)))
    };
    for (field, entry) in [("servers", "fd00::1"), ("ranges", "10.0.0.1"), ("allowedMACs", "03:00:00:00:00:01")] {
        let error = set_pool(&cluster, &json!({field: [entry]})).err().context("an invalid pool was accepted")?;
        ensure!(format!("{error:#}").contains(&format!("spec.dhcp.{field}")), "{error:#}");
    }
    let mut thief = objects::service("thief");
    thief["metadata"]["annotations"] = json!({names::DHCP_MAC_ANNOTATION: "52:54:00:12:34:56"});
    cluster.api().apply(&thief)?;
    is_pending("thief", "DHCPMACNotAllowed", "52:54:00:12:34:56")?;

    let foreign = [[8, 8, 8, 8], [0, 0, 0, 0], [224, 0, 0, 1], [10, 96, 0, 1], pod_address(1, 1).octets()];
    let rogue = Rogue::start(host, foreign.map(Ipv4Addr::from).to_vec())?;
    cluster.api().apply(&objects::service("web"))?;
    cluster.set_pods("web", &[0])?;
    is_pending("web", "NoDHCPLease", &client_address(2).to_string())?;
    drop(rogue);

    // An address in the subnet is accepted only while the pool does not name its server.
    set_pool(&cluster, &json!({"servers": [GATEWAY]}))?;
    let planted = address(240);
    let rogue = Rogue::start(host, vec![planted])?;
    is_pending("web", "NoDHCPLease", "spec.dhcp.servers")?;
    // Server-side apply would remove `dhcp` along with its last field.
    set_pool(&cluster, &json!({"ranges": ["10.25.150.0/24"]}))?;
    wait_for("web has the rogue server's address", WITHIN, || Ok(shown(&cluster, "web")? == Some(planted)))?;
    let (mut records, flood_end) = (BTreeSet::new(), rogue.sent.load(Ordering::Relaxed) + 2_000);
    wait_for("the rogue server has sent 2,000 more replies", WITHIN, || {
        let lease = cluster.lease(planted)?.context("the VIP has no Lease")?;
        let record = lease["metadata"]["annotations"][names::DHCP_ANNOTATION].as_str().context("no DHCP lease")?;
        records.insert(serde_json::from_str::<DhcpLease>(record)?.expires_at.unsigned_abs());
        Ok(rogue.sent.load(Ordering::Relaxed) >= flood_end)
    })?;
    let latest = (SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)? + MAX_LEASE_TIME).as_secs();
    ensure!(records.len() == 1 && records.iter().all(|at| *at <= latest), "recorded expiry times: {records:?}");

    drop(rogue);
    let mut command = lab.lan.command(Binaries::other("dnsmasq").context("set-up has not fetched dnsmasq")?);
    command.args(["--keep-in-foreground", "--conf-file=/dev/null", "--port=0", "--user=root", "--interface=br0"]);
    command.args(["--bind-interfaces", "--no-ping", "--dhcp-authoritative", "--leasefile-ro", "--pid-file="]);
    command.arg("--log-facility=-").arg(format!("--dhcp-range={},{},1h", address(60), address(99)));
    let server = Process::start(lab.run, "dnsmasq", command)?;
    let leased = |service: &str| {
        wait_until(&format!("{service} has an address from the legitimate server"), WITHIN, || {
            Ok(shown(&cluster, service)?.filter(|ip| (address(60)..=address(99)).contains(ip)))
        })
        .with_context(|| server.log_end(20))
    };
    cluster.wait_served(leased("web")?)?;
    wait_for("the rogue address has no Lease", WITHIN, || Ok(cluster.lease(planted)?.is_none()))?;

    // With the server named, a Service gets its lease while the rogue server is active.
    set_pool(&cluster, &json!({"servers": [GATEWAY], "ranges": ["10.25.150.0/24"]}))?;
    let _rogue = Rogue::start(host, vec![planted])?;
    cluster.api().apply(&objects::service("new"))?;
    leased("new").map(drop)
}
