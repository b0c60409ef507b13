//! Streams captured packets to `announcer monitor` and `announcer capture`. Capturing is enabled in the datapath only
//! while there is a listener.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use announcer_core::state::Moment;
use announcer_ebpf::abi::{ANY_PORT, Addr, CaptureFilter, CapturedPacket, FlowKey, MAX_LINKS, NO_NODE, Outcome};
use announcer_node::driver::Driver;
use anyhow::Context;
use tokio::sync::broadcast;
use tracing::warn;

use super::linux::Linux;
use crate::{
    datapath::{self, Captured, CapturedPackets},
    observe::{
        Records,
        packets::{Flow, Packet, PacketFilter, Record},
    },
};

/// Maximum number of captured packet records (up to 16 KiB each) buffered for a slow listener. This bounds a capture's
/// memory use.
const MAX_BACKLOG: usize = 1_024;
/// Timeout of each read, after which the reader thread checks whether it should stop.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// A running capture. Dropping it stops the reader thread.
#[derive(Debug)]
struct RunningCapture {
    records: broadcast::Sender<Arc<[u8]>>,
    filter: PacketFilter,
    names: Arc<Mutex<Names>>,
    has_ended: Arc<AtomicBool>,
}

impl Drop for RunningCapture {
    fn drop(&mut self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }
}

/// Lookup tables that resolve the indices and addresses in a captured packet record to names.
#[derive(Debug)]
struct Names {
    node: String,
    nodes: BTreeMap<u16, String>,
    links: Vec<String>,
    services: BTreeMap<(SocketAddr, u8), String>,
    pods: BTreeMap<IpAddr, String>,
}

/// The capture that all listeners share, if there are any.
#[derive(Debug, Default)]
pub(super) struct PacketCapture(Option<RunningCapture>);

impl PacketCapture {
    /// Subscribes to captured packets, and starts the capture if it is not running.
    pub(super) fn subscribe(&mut self, wanted: PacketFilter, driver: &mut Driver<Linux>) -> anyhow::Result<Records> {
        let filter = match &self.0 {
            Some(capture) => common(capture.filter, wanted),
            None => wanted,
        };
        let mut capture = match self.0.take() {
            Some(capture) => capture,
            None => {
                RunningCapture::start(driver.platform().attachments.captured_packets()?, filter, packet_names(driver))
                    .context("cannot start the packet capture thread")?
            }
        };
        capture.filter = filter;
        let capture = self.0.insert(capture);
        driver.set_capture(Some(CaptureFilter {
            addr: filter.address.map(Addr::from).unwrap_or_default(),
            max_len: filter.max_len,
            ..CaptureFilter::default()
        }))?;
        // Subscribe last, because the previous filter may truncate frames that this listener needs in full.
        Ok(capture.records.subscribe())
    }

    /// Stops the capture if it has no listeners left.
    pub(super) fn stop_if_unused(&mut self, driver: &mut Driver<Linux>) {
        if self.0.as_ref().is_some_and(|capture| capture.records.receiver_count() == 0) {
            self.0 = None;
            if let Err(error) = driver.set_capture(None) {
                warn!("cannot stop the packet capture: {error}");
            }
        }
    }

    /// Runs `poll`, which returns whether it has reconciled, and then refreshes the names of a running capture.
    ///
    /// Captured packets wait in the perf buffers during a reconcile. Otherwise, the first packets of a new interface,
    /// Service, pod or node would be reported without its name.
    pub(super) fn pause_for_reconcile(
        &self,
        driver: &mut Driver<Linux>,
        now: Moment,
        poll: impl FnOnce(&mut Driver<Linux>) -> bool,
    ) {
        let Some(capture) = &self.0 else {
            poll(driver);
            return;
        };
        let paused = driver.is_reconcile_due(now).then(|| capture.names.lock());
        if poll(driver) {
            let names = paused.unwrap_or_else(|| capture.names.lock());
            *names.unwrap_or_else(PoisonError::into_inner) = packet_names(driver);
        }
    }
}

fn packet_names(driver: &Driver<Linux>) -> Names {
    let services = driver.forwarding().services.iter().map(|(frontend, backend)| {
        let port = (SocketAddr::new(frontend.vip, frontend.port), frontend.protocol.number());
        (port, backend.service.to_string())
    });
    let pods = driver.state().objects.endpoints.iter().flat_map(|(service, endpoints)| {
        let named = endpoints.all().filter_map(|endpoint| Some((endpoint.ip, endpoint.pod.as_ref()?)));
        named.map(|(ip, pod)| (ip, format!("{}/{pod}", service.namespace)))
    });
    Names {
        node: driver.state().node_name.clone(),
        nodes: driver.maps().node_names().collect(),
        links: (0..MAX_LINKS).map(|slot| driver.maps().link_of(slot).cloned().unwrap_or_default()).collect(),
        services: services.collect(),
        pods: pods.collect(),
    }
}

/// Returns a filter that matches every packet that either filter matches. It may also match other packets.
fn common(one: PacketFilter, other: PacketFilter) -> PacketFilter {
    PacketFilter {
        address: one.address.filter(|address| Some(*address) == other.address),
        max_len: one.max_len.max(other.max_len),
    }
}

impl RunningCapture {
    /// Starts the thread that reads captured packets from the datapath and broadcasts them to the listeners.
    fn start(mut packets: CapturedPackets, filter: PacketFilter, names: Names) -> io::Result<Self> {
        let (records, _) = broadcast::channel(MAX_BACKLOG);
        let capture = Self { records, filter, names: Arc::new(Mutex::new(names)), has_ended: Arc::default() };
        let (records, names, has_ended) =
            (capture.records.clone(), Arc::clone(&capture.names), Arc::clone(&capture.has_ended));
        let read = move || {
            while !has_ended.load(Ordering::Relaxed) {
                let read = packets.read(READ_TIMEOUT, |captured| {
                    let record = match captured {
                        Captured::Packet(packet, frame) => {
                            let names = names.lock().unwrap_or_else(PoisonError::into_inner);
                            Record::Packet(Box::new(names.describe(&packet)), frame)
                        }
                        Captured::Lost(count) => Record::Lost(count),
                    };
                    // Fails only if there are no listeners left.
                    let _ = records.send(record.to_bytes().into());
                });
                if let Err(error) = read {
                    return warn!("cannot read captured packets: {error}");
                }
            }
        };
        thread::Builder::new().name("packets".to_owned()).spawn(read).map(|_| capture)
    }
}

impl Names {
    fn describe(&self, packet: &CapturedPacket) -> Packet {
        let age = datapath::monotonic().saturating_sub(Duration::from_nanos(packet.time));
        let now = jiff::Timestamp::now();
        let FlowKey { client, vip, client_port, port, protocol, .. } = packet.flow;
        let flow = (!vip.is_unspecified()).then(|| {
            let vip = SocketAddr::new(vip.ip(), u16::from_be(port));
            let client = SocketAddr::new(client.ip(), u16::from_be(client_port));
            let of_port = |port| self.services.get(&(SocketAddr::new(vip.ip(), port), protocol));
            Flow { client, vip, protocol, service: of_port(vip.port()).or_else(|| of_port(ANY_PORT)).cloned() }
        });
        let pod = (!packet.pod.is_unspecified()).then(|| {
            let ip = packet.pod.ip();
            self.pods
                .get(&ip)
                .cloned()
                .unwrap_or_else(|| SocketAddr::new(ip, u16::from_be(packet.pod_port)).to_string())
        });
        Packet {
            time: now.checked_sub(age).unwrap_or(now),
            node: self.node.clone(),
            link: self.links.get(packet.link as usize).cloned().unwrap_or_default(),
            hook: packet.hook.into(),
            outcome: Outcome::ALL.get(packet.outcome as usize).map_or("", |outcome| outcome.name()).to_owned(),
            flow,
            pod,
            to_node: (packet.to_node != NO_NODE).then(|| {
                self.nodes.get(&packet.to_node).cloned().unwrap_or_else(|| format!("node {}", packet.to_node))
            }),
            len: packet.frame_len,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_capture_filter_matches_packets_of_both_filters() {
        let filter = |address: Option<&str>, max_len| PacketFilter {
            address: address.map(|address| address.parse().unwrap()),
            max_len,
        };
        let one = filter(Some("10.0.0.1"), 0);
        assert_eq!(common(one, one), one);
        assert_eq!(common(one, filter(Some("10.0.0.2"), 9)), filter(None, 9));
        assert_eq!(common(filter(None, 5), one), filter(None, 5));
        assert_eq!(common(one, filter(None, 5)), filter(None, 5));
    }
}
