//! Garbage-collects this node's flow table, and counts the flows that depend on each Maglev table.
//!
//! Removing expired flows frees capacity for idle ones, and lets a client reuse the port for a direct connection to the
//! pod.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use announcer_core::{
    forwarding::{Frontend, table_history::FlowCounts},
    health::handshakes::{Connection, Sample},
    state::{PortRanges, Progress},
};
use announcer_ebpf::{
    abi::{
        ANY_PORT, BOTH_WAYS, CLOSED_TIMEOUT_MS, FlowEntry, FlowKey, MAX_AFFINITIES, NO_NODE, POLICY_BY_UDP,
        QUOTA_AFFINITIES, QUOTA_FLOWS, REPLIES, SERVICE_AFFINITY, ServiceKey, TICK_SHIFT, TableRef, Ticks,
        UDP_TIMEOUT_MS, VipEntry, elapsed, shared_ports_index, ticks_of_ms,
    },
    conntrack::{self, Table},
    hash::hash_flow,
};

use super::{FlowScan, endpoints::FlowOrigin, executor::MapSync, services};
use crate::map_sync::{Error, Store};

/// Minimum time without a packet after which an answered handshake counts as stalled.
const MIN_STALL: Ticks = ticks_of_ms(500);

/// A Service's flow counts, accumulated during one scan of the flow table.
#[derive(Debug, Default)]
struct Counts {
    /// Number of flows that depend on each Maglev table, keyed by the table's position in the Service's table history
    /// (0 is the newest).
    by_position: BTreeMap<usize, u64>,
    displaced: u64,
}

/// State carried from one flow table scan to the next.
#[derive(Debug, Default)]
pub(super) struct LastScan {
    /// Number of established TCP connections.
    connections: u64,
    udp_affinities: u64,
    /// The clients that use the same source port for several flows, identified by their indices in the `SHARED_PORTS`
    /// map.
    sharing: BTreeSet<u32>,
}

impl<S: Store> MapSync<S> {
    /// Removes the flows that have expired at `now` and counts the rest, including how many depend on each Maglev table
    /// of each Service. `capacity` is the size of the flow table.
    ///
    /// # Errors
    /// Fails if a map cannot be read or written.
    pub fn scan(&mut self, now: Ticks, capacity: u32) -> Result<FlowScan, Error> {
        // UDP flows are not counted. Otherwise an attacker could spoof them to shorten the timeout for spoofed RSTs.
        let is_half_full = self.last_scan.connections > u64::from(capacity / 2);
        let (mut scan, mut connections) = (FlowScan::default(), 0);
        let replies_by =
            self.vips.values().map(|(index, written)| (*index as u16, VipEntry::reply_leader(written.flags)));
        let mut leader_change = std::mem::take(&mut self.leader_change);
        // Without UDP tunnels, there is no hypervisor firewall that a failover could test.
        let has_tunnels = self.runtime.policy & POLICY_BY_UDP != 0;
        leader_change.begin(if has_tunnels { replies_by.collect() } else { BTreeMap::new() }, now);
        let mut stalled_for = Ticks::MAX;
        let mut outgoing = BTreeMap::new();
        let mut needed = BTreeMap::<Frontend, Counts>::new();
        let (quota, mut sharing) = (self.store.udp_quota(QUOTA_FLOWS), BTreeSet::new());
        let has_removed_all = self.store.retain_flows(&mut |at, entry, half_open| {
            let has_pod = self.endpoints.is_current(entry.endpoint, entry.generation);
            let FlowEntry { vip, client_port, port, .. } = *entry;
            let flow =
                FlowKey { client: at.client, vip, client_port, port, protocol: at.protocol, ..FlowKey::default() };
            let origin = self.endpoints.origin(entry.endpoint);
            let is_abandoned = match origin {
                FlowOrigin::DeclaredPort => !has_pod && elapsed(now, entry.seen) > ticks_of_ms(CLOSED_TIMEOUT_MS),
                // The pod may still exist, and its packets would keep the flow alive after the annotation has changed.
                FlowOrigin::PortRange => !has_pod || !self.is_open(&flow),
                FlowOrigin::Pod => !has_pod,
            };
            let lifetime = conntrack::lifetime(entry.state, Table::of(half_open), at.protocol, is_half_full);
            if is_abandoned || elapsed(now, entry.seen) > lifetime {
                return false;
            }
            *(if half_open { &mut scan.half_open } else { &mut scan.flows }) += 1;
            scan.udp_flows += u64::from(!half_open && at.protocol != TCP);
            if at.direction != BOTH_WAYS {
                sharing.insert(shared_ports_index(at.client));
            }
            if origin == FlowOrigin::Pod {
                *outgoing.entry(entry.endpoint).or_default() += 1;
            }
            if !has_pod || at.direction == REPLIES {
                // The flow needs no Maglev table, or is counted through its other entry.
                return true;
            }
            let frontend = self.frontend_of(&flow);
            *scan.by_frontend.entry(frontend).or_default() += 1;
            if half_open
                && at.protocol == TCP
                && entry.state.is_answered()
                && (MIN_STALL..stalled_for).contains(&elapsed(now, entry.seen))
            {
                (scan.stalled_handshake, stalled_for) = (Some(ends(&flow)), elapsed(now, entry.seen));
            }
            let is_reset = entry.state.has_validated_reset();
            if !is_reset && origin != FlowOrigin::Pod {
                self.count(frontend, &flow, at.protocol != TCP, &mut needed);
            }
            if !half_open && at.protocol == TCP {
                leader_change.see(at, entry, now);
                connections += 1;
            }
            let connection = connection(entry, now);
            let has_handshake = at.protocol == TCP && (entry.state.is_connecting() || entry.state.is_confirmed());
            // Most ports of a range have no listener, and a remote host that is down is no fault of the Service.
            if has_handshake && origin == FlowOrigin::DeclaredPort && connection.idle <= Sample::WINDOW {
                scan.handshakes.entry(frontend).or_default().add(at.client.ip(), connection, entry.state.is_stalled());
            }
            true
        })?;
        // Expired entries still use capacity until they are removed.
        if has_removed_all {
            self.store.set_udp_limit(QUOTA_FLOWS, quota.next_limit(scan.udp_flows, capacity));
        }
        scan.has_backlog = !has_removed_all;
        self.egress.renew(outgoing, capacity, &mut self.store)?;
        // A flow may have started, or moved to another map, after the scan passed it.
        let is_recent = |set| elapsed(now, set) <= ticks_of_ms(UDP_TIMEOUT_MS);
        let were_sharing = std::mem::replace(&mut self.last_scan.sharing, sharing);
        let is_sharing = |at| self.last_scan.sharing.contains(&at) || were_sharing.contains(&at);
        self.store.retain_shared_ports(&mut |at, set| is_recent(set) || is_sharing(at))?;
        self.scan_affinities(now, &mut scan, &mut needed)?;
        scan.breaks_at_failover = leader_change.end(now);
        self.leader_change = leader_change;
        self.last_scan.connections = connections;
        for (key, service) in &mut self.services {
            let Counts { by_position, displaced } = needed.remove(key).unwrap_or_default();
            let flows = |position: usize| by_position.get(&position).copied().unwrap_or(0);
            let earlier = service.history.earlier.iter().enumerate();
            let by_table = earlier.map(|(at, earlier)| (earlier.table.clone(), flows(at + 1))).collect();
            let counts = FlowCounts { by_table, displaced };
            if counts != service.flows {
                service.flows = counts;
                self.tables.insert(*key, &service.history, &service.flows);
                scan.recounted_vips.insert(key.vip);
            }
        }
        Ok(scan)
    }

    /// Removes expired session affinity entries, and counts the remaining entries that depend on each Maglev table.
    fn scan_affinities(
        &mut self,
        now: Ticks,
        scan: &mut FlowScan,
        needed: &mut BTreeMap<Frontend, Counts>,
    ) -> Result<(), Error> {
        let quota = self.store.udp_quota(QUOTA_AFFINITIES);
        let is_crowded = self.last_scan.udp_affinities > u64::from(MAX_AFFINITIES / 2);
        let has_removed_all = self.store.retain_affinities(&mut |client, entry| {
            let key = self.frontend_of(client);
            let mut timeout = self.services.get(&key).map_or(0, |service| service.entry.affinity_timeout);
            if is_crowded && client.protocol != TCP && entry.has_returned == 0 {
                // A client that has sent only one datagram may be spoofed.
                timeout = timeout.min(ticks_of_ms(UDP_TIMEOUT_MS));
            }
            let is_kept =
                elapsed(now, entry.seen) <= timeout && self.endpoints.is_current(entry.endpoint, entry.generation);
            if is_kept {
                self.count(key, client, true, needed);
            }
            scan.affinities += usize::from(is_kept);
            scan.udp_affinities += u64::from(is_kept && client.protocol != TCP);
            is_kept
        })?;
        self.last_scan.udp_affinities = scan.udp_affinities;
        if has_removed_all {
            self.store.set_udp_limit(QUOTA_AFFINITIES, quota.next_limit(scan.udp_affinities, MAX_AFFINITIES));
        }
        scan.has_backlog |= !has_removed_all;
        Ok(())
    }

    /// Returns the frontend of a flow or an affinity: that of its port, or else a wildcard frontend of its VIP.
    fn frontend_of(&self, flow: &FlowKey) -> Frontend {
        let exact = service_of(flow);
        // An affinity that covers all ports has no protocol.
        let protocols = PortRanges::PROTOCOLS.into_iter().filter(|one| flow.protocol == 0 || *one == exact.protocol);
        let wildcards = protocols.map(|protocol| Frontend { protocol, port: ANY_PORT, ..exact });
        std::iter::once(exact).chain(wildcards).find(|frontend| self.services.contains_key(frontend)).unwrap_or(exact)
    }

    /// Whether a flow's port is declared, or in a range.
    fn is_open(&self, flow: &FlowKey) -> bool {
        let frontend = self.frontend_of(flow);
        self.services.get(&frontend).is_some_and(|one| !frontend.is_wildcard() || one.entry.has_in_range(flow.port))
    }

    /// Counts a flow or session affinity entry toward the Maglev table that it depends on.
    ///
    /// An entry depends on the newest table that selects this node for the flow (as its primary). If there is no such
    /// table, it depends on the newest table that lists this node as a fallback for the flow.
    ///
    /// `looks_new` means that the flow's packets cannot be distinguished from those of a new flow. If such a flow is on
    /// a fallback node, it is also counted as displaced, because the primary must search the other nodes for it.
    fn count(&self, key: Frontend, flow: &FlowKey, looks_new: bool, counts: &mut BTreeMap<Frontend, Counts>) {
        let Some(entry) = self.services.get(&key).map(|service| &service.entry) else { return };
        let hash = hash_flow(&self.runtime.flow_hash_key, flow, entry.flags & SERVICE_AFFINITY != 0);
        let earlier = entry.earlier.iter().take(usize::from(entry.earlier_len)).map(|earlier| earlier.table);
        let tables = || std::iter::once(entry.newest).chain(earlier.clone());
        let (own_node, slot) = (self.runtime.own_node as u16, |slot| self.store.slot(slot).unwrap_or(NO_NODE));
        let is_fallback = |table: TableRef| {
            let mut is_listed = false;
            table.for_each_fallback(hash, slot, |node| is_listed |= node == own_node);
            is_listed
        };
        let as_primary = tables().position(|table| table.primary(hash, slot) == own_node);
        let Some(position) = as_primary.or_else(|| tables().position(is_fallback)) else { return };
        let counts = counts.entry(key).or_default();
        *counts.by_position.entry(position).or_default() += 1;
        counts.displaced += u64::from(looks_new && as_primary.is_none());
    }
}

/// Returns the client and the frontend of a flow.
fn ends(flow: &FlowKey) -> (SocketAddr, SocketAddr) {
    ((flow.client.ip(), u16::from_be(flow.client_port)).into(), (flow.vip.ip(), u16::from_be(flow.port)).into())
}

fn service_of(flow: &FlowKey) -> Frontend {
    services::frontend(&ServiceKey {
        addr: flow.vip,
        port: flow.port,
        protocol: flow.protocol,
        ..ServiceKey::default()
    })
}

/// Returns the handshake progress and idle time of a TCP connection.
pub fn connection(flow: &FlowEntry, now: Ticks) -> Connection {
    let progress = if flow.state.is_confirmed() {
        Progress::Completed
    } else if flow.state.is_refused() {
        Progress::Refused
    } else if flow.state.is_answered() {
        Progress::Answered
    } else {
        Progress::Delivered
    };
    Connection { progress, idle: Duration::from_nanos(u64::from(elapsed(now, flow.seen)) << TICK_SHIFT) }
}

const TCP: u8 = 6;
