//! A DHCP client (RFC 2131) that holds leases for Services. It does no I/O; the Unix time is passed in.
//!
//! The address is not configured on any host while it is being requested, and afterwards it belongs to the VIP's
//! leader. All messages are therefore broadcast, and leases are renewed from the INIT-REBOOT state, so that any node
//! can renew them when it becomes the allocator.
//!
//! | Phase | Sends | Event | Next phase |
//! | --- | --- | --- | --- |
//! | Discovering | DHCPDISCOVER, with the previous address | acceptable DHCPOFFER | Requesting |
//! | | | another address is offered after a DHCPNAK, the first time | Reclaiming |
//! | Reclaiming | one DHCPREQUEST for the previous address | DHCPACK | Bound, with an immediate renewal |
//! | | | DHCPNAK from that server, or no reply | Requesting |
//! | Requesting | DHCPREQUEST to the offering server | DHCPACK | Bound |
//! | | | DHCPNAK from that server, or no reply | Discovering |
//! | Bound | DHCPREQUEST, from T1 | DHCPACK from any server | Bound |
//! | | | DHCPNAK from the lease's server | Discovering; the lease ends within 15 s |
//! | | | the lease expires, or is declined or released | Discovering |

use std::{collections::BTreeMap, net::Ipv4Addr, time::Duration};

use crate::{
    stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a},
    state::{DhcpAnswer, DhcpClientId, DhcpLease, Mac},
};

/// Initial retransmission timeout, doubled after each attempt. RFC 2131 section 4.1 suggests 4 s, for slower networks.
const INITIAL_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Number of unanswered messages after which a problem is reported.
const MAX_UNANSWERED: u32 = 3;
/// Initial delay after a DHCPDECLINE (RFC 2131 section 3.1), doubled after each subsequent decline. Servers quarantine
/// declined addresses, some for a day.
const DECLINE_BACKOFF: Duration = Duration::from_secs(10);
/// Number of declined addresses after which a problem is reported.
const MAX_DECLINED: u32 = 3;
/// Maximum time for which a Service keeps its address after a DHCPNAK.
///
/// RFC 2131 section 4.4.5 requires a client to stop using the address immediately. However, a server that has lost its
/// leases often grants the same address again, and removing it from the Service in between would reset all connections.
const NAK_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// A Service's request for a DHCP lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpLeaseRequest {
    pub client: DhcpClientId,
    /// Anchored regular expression that selects the interface on which to send DHCP messages. If `None`, the agent's
    /// first interface is used.
    pub interface: Option<String>,
    /// The address to request. If `None`, any offered address is accepted.
    pub address: Option<Ipv4Addr>,
    /// The address and DHCP lease that were obtained by the previous IP allocator, if any.
    pub held: Option<(Ipv4Addr, DhcpLease)>,
    /// An address to decline because another host uses it.
    pub declined: Option<Ipv4Addr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageKind {
    Discover,
    Request,
    Decline,
    Release,
}

/// A DHCP message that the client sends. The server replies by broadcast.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpMessage {
    pub kind: MessageKind,
    pub transaction: u32,
    pub client: DhcpClientId,
    pub interface: Option<String>,
    /// The address being requested, declined or released.
    pub address: Option<Ipv4Addr>,
    pub server: Option<Ipv4Addr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyKind {
    Offer,
    Ack,
    Nak,
}

/// A reply from a DHCP server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpReply {
    pub kind: ReplyKind,
    pub transaction: u32,
    pub mac: Mac,
    pub address: Ipv4Addr,
    pub server: Ipv4Addr,
    /// Lease time in seconds; `u32::MAX` means infinite.
    pub lease: u32,
    /// Renewal time (T1) in seconds, if the server sent one.
    pub renew: Option<u32>,
}

/// All DHCP clients, keyed by hardware address.
#[derive(Debug, Default)]
pub struct DhcpClients(BTreeMap<Mac, Client>);

#[derive(Debug)]
struct Client {
    desired: DhcpLeaseRequest,
    phase: Phase,
    /// The current lease. After a DHCPNAK, it remains valid for a short time while another is requested.
    lease: Option<(Ipv4Addr, DhcpLease)>,
    /// The most recently leased address, unless it was declined or released. It is suggested in each DHCPDISCOVER.
    previous: Option<Ipv4Addr>,
    /// Number of messages sent in the current phase.
    sent: u32,
    transaction: u32,
    next: Duration,
    problem: Option<String>,
    /// Number of addresses declined since the last successful renewal.
    declined: u32,
    /// Whether [`Phase::Reclaiming`] may be entered. That is allowed once between two successful renewals.
    may_reclaim: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Discovering,
    /// An offer was received and is being requested. Holds the offered address and the server's address.
    Requesting(Ipv4Addr, Ipv4Addr),
    /// After a DHCPNAK, the server has offered another address, possibly only because the VIP answered its ping. The
    /// previous address is being requested first. Holds the offered address and the server's address.
    Reclaiming(Ipv4Addr, Ipv4Addr),
    /// The lease is valid. The next message renews it.
    Bound,
}

impl DhcpClients {
    /// Replaces the set of requested leases. Returns the DHCPRELEASE and DHCPDECLINE messages for leases that are no
    /// longer needed.
    pub fn set(&mut self, requests: Vec<DhcpLeaseRequest>, now: Duration) -> Vec<DhcpMessage> {
        let mut requests: BTreeMap<Mac, DhcpLeaseRequest> =
            requests.into_iter().map(|desired| (desired.client.mac, desired)).collect();
        let mut messages = Vec::new();
        self.0.retain(|mac, client| match requests.remove(mac) {
            Some(desired) => {
                messages.extend(client.change(desired, now));
                true
            }
            None => {
                messages.extend(client.give_up(MessageKind::Release));
                false
            }
        });
        self.0.extend(requests.into_iter().map(|(mac, desired)| (mac, Client::new(desired, now))));
        messages
    }

    /// Stops all clients without releasing their leases, so that the next agent to become the IP allocator can renew
    /// them.
    pub fn hand_over(&mut self) {
        self.0.clear();
    }

    /// Returns the messages that are due for transmission at `now`.
    pub fn due(&mut self, now: Duration) -> Vec<DhcpMessage> {
        self.0.values_mut().for_each(|client| client.expire(now));
        self.0.values_mut().filter(|client| client.next <= now).map(|client| client.send(now)).collect()
    }

    /// Returns the Unix time at which the next message is due or a lease expires, or `None` if there are no clients.
    #[must_use]
    pub fn next(&self) -> Option<Duration> {
        let expiries = self.0.values().filter_map(|client| Some(expiry(&client.lease.as_ref()?.1)));
        self.0.values().map(|client| client.next).chain(expiries).min()
    }

    /// Whether any client is waiting for a reply.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.0.values().any(|client| client.sent > 0)
    }

    /// Processes a server reply. Replies for other clients are ignored.
    pub fn receive(&mut self, reply: &DhcpReply, now: Duration) {
        if let Some(client) = self.0.get_mut(&reply.mac).filter(|client| client.transaction == reply.transaction) {
            client.receive(reply, now);
        }
    }

    /// Returns each client's current lease and last error, keyed by MAC address.
    #[must_use]
    pub fn answers(&self) -> BTreeMap<Mac, DhcpAnswer> {
        self.0.iter().map(|(mac, client)| (*mac, client.answer())).collect()
    }
}

impl Client {
    fn new(desired: DhcpLeaseRequest, now: Duration) -> Self {
        // Renew immediately, to check that the server still has the lease.
        let lease = desired.held.clone();
        let phase = if lease.is_some() { Phase::Bound } else { Phase::Discovering };
        let previous = lease.as_ref().map(|(address, _)| *address);
        Self {
            desired,
            phase,
            lease,
            previous,
            sent: 0,
            transaction: 0,
            next: now,
            problem: None,
            declined: 0,
            may_reclaim: true,
        }
    }

    fn change(&mut self, desired: DhcpLeaseRequest, now: Duration) -> Option<DhcpMessage> {
        let old = self.address();
        // A server may offer the same address again.
        self.desired = DhcpLeaseRequest { declined: desired.declined.or(self.desired.declined), ..desired };
        let is_declined = old.is_some() && old == self.desired.declined;
        let is_other = old.is_some() && self.desired.address.is_some() && self.desired.address != old;
        if !is_declined && !is_other {
            return None;
        }
        let message = self.give_up(if is_declined { MessageKind::Decline } else { MessageKind::Release });
        (self.lease, self.previous) = (None, None);
        let mut pause = Duration::ZERO;
        if is_declined {
            pause = DECLINE_BACKOFF * 2_u32.pow(self.declined.min(8));
            self.declined += 1;
        }
        if self.declined >= MAX_DECLINED {
            self.problem = Some(
                "the DHCP server keeps offering addresses that other hosts use; resolve the address conflicts on \
                 those hosts. If a router answers for all addresses (proxy ARP), set --conflict-detection no"
                    .to_owned(),
            );
        }
        self.enter(Phase::Discovering, now + pause);
        message
    }

    fn address(&self) -> Option<Ipv4Addr> {
        self.lease.as_ref().map(|(address, _)| *address)
    }

    /// Returns the identifier of the server that granted the current lease.
    fn server(&self) -> Option<Ipv4Addr> {
        self.lease.as_ref().map(|(_, lease)| lease.server)
    }

    fn enter(&mut self, phase: Phase, next: Duration) {
        (self.phase, self.sent, self.next) = (phase, 0, next);
    }

    /// Builds a DHCPDECLINE or DHCPRELEASE for the leased address. Returns `None` if the client has no lease.
    fn give_up(&self, kind: MessageKind) -> Option<DhcpMessage> {
        let (address, lease) = self.lease.as_ref()?;
        Some(self.message(kind, Some(*address), Some(lease.server)))
    }

    fn message(&self, kind: MessageKind, address: Option<Ipv4Addr>, server: Option<Ipv4Addr>) -> DhcpMessage {
        let (client, interface) = (self.desired.client.clone(), self.desired.interface.clone());
        DhcpMessage { kind, transaction: self.transaction, client, interface, address, server }
    }

    /// Drops the lease if it has expired.
    fn expire(&mut self, now: Duration) {
        let Some((address, _)) = self.lease.take_if(|(_, lease)| expiry(lease) <= now) else { return };
        self.problem.get_or_insert_with(|| format!("the DHCP lease for {address} has expired"));
        if self.phase == Phase::Bound {
            self.enter(Phase::Discovering, now);
        }
    }

    fn send(&mut self, now: Duration) -> DhcpMessage {
        if let (Phase::Reclaiming(offered, server), 1..) = (self.phase, self.sent) {
            self.enter(Phase::Requesting(offered, server), now);
        }
        if matches!(self.phase, Phase::Requesting(..)) && self.sent >= MAX_UNANSWERED {
            self.enter(Phase::Discovering, now);
        }
        if self.sent >= MAX_UNANSWERED {
            self.problem = Some(match self.address() {
                Some(address) => format!(
                    "no DHCP server responded to the renewal of {address}; check that the server is running and \
                     reachable"
                ),
                None => "no DHCP server responded; check that a DHCP server is running on the LAN, or use a pool with \
                         static ranges (spec.blocks)"
                    .to_owned(),
            });
        }
        // The request for an offer continues the offer's transaction (RFC 2131 section 4.4.1).
        if self.sent == 0 && !matches!(self.phase, Phase::Requesting(..) | Phase::Reclaiming(..)) {
            let seed = fnv1a(FNV_OFFSET_BASIS, &self.desired.client.mac.0) ^ now.as_nanos() as u64;
            self.transaction = finalise(seed) as u32;
        }
        let retry = (INITIAL_RETRY_INTERVAL * 2_u32.pow(self.sent.min(6))).min(MAX_RETRY_INTERVAL);
        self.sent += 1;
        self.next = now + retry;
        match self.phase {
            Phase::Discovering => self.message(MessageKind::Discover, self.desired.address.or(self.previous), None),
            Phase::Requesting(address, server) => self.message(MessageKind::Request, Some(address), Some(server)),
            Phase::Reclaiming(_, server) => self.message(MessageKind::Request, self.previous, Some(server)),
            // A server that has lost its leases ignores INIT-REBOOT requests (RFC 2131 section 4.3.2). Every second
            // attempt therefore names the server, like the request that obtained the lease. A DHCPDISCOVER would not
            // keep the address: dnsmasq pings an address before offering it, and the VIP replies (2.90, rfc2131.c).
            Phase::Bound => {
                let server = self.server().filter(|_| self.sent.is_multiple_of(2));
                self.message(MessageKind::Request, self.address(), server)
            }
        }
    }

    fn receive(&mut self, reply: &DhcpReply, now: Duration) {
        let DhcpReply { address, server, .. } = *reply;
        match (self.phase, reply.kind) {
            // Proxy DHCP servers send offers without an address.
            (Phase::Discovering, ReplyKind::Offer) if !address.is_unspecified() => {
                let refused = if self.desired.address.is_some_and(|wanted| wanted != address) {
                    Some(format!(
                        "the DHCP server offered {address} instead of the requested address; add a reservation on \
                         the server, or remove the address request from the Service"
                    ))
                } else if self.desired.declined == Some(address) {
                    Some(format!(
                        "the DHCP server offered {address}, which is in use by another host; remove the address \
                         from that host"
                    ))
                } else {
                    None
                };
                let is_renumbered = self.server() == Some(server) && self.address() != Some(address);
                match refused {
                    None if is_renumbered && self.may_reclaim => {
                        self.may_reclaim = false;
                        self.enter(Phase::Reclaiming(address, server), now);
                    }
                    None => self.enter(Phase::Requesting(address, server), now),
                    problem => {
                        self.problem = problem;
                        // The conflicting host may be gone by the next attempt.
                        self.desired.declined = None;
                        self.enter(Phase::Discovering, now + MAX_RETRY_INTERVAL);
                    }
                }
            }
            (Phase::Reclaiming(..), ReplyKind::Ack) if self.previous == Some(address) => {
                self.hold(reply, now);
                // dnsmasq grants this request even if the reservation has changed, but rejects the renewal.
                self.next = now + INITIAL_RETRY_INTERVAL;
            }
            (Phase::Reclaiming(offered, selected), ReplyKind::Nak) if selected == server => {
                self.enter(Phase::Requesting(offered, server), now);
            }
            (Phase::Requesting(wanted, _), ReplyKind::Ack) if wanted == address => self.hold(reply, now),
            // All requests are broadcast, so a second server on the LAN may reject those that are meant for the first.
            (Phase::Requesting(_, selected), ReplyKind::Nak) if selected == server => {
                self.enter(Phase::Discovering, now + INITIAL_RETRY_INTERVAL);
            }
            (Phase::Bound, ReplyKind::Ack) if self.address() == Some(address) => {
                (self.declined, self.may_reclaim) = (0, true);
                self.hold(reply, now);
            }
            (Phase::Bound, ReplyKind::Ack | ReplyKind::Nak) if self.sent > 0 && self.server() == Some(server) => {
                self.on_renewal_rejected(reply, now);
            }
            _ => {}
        }
    }

    /// Shortens the lease to [`NAK_GRACE_PERIOD`] and requests a new one.
    fn on_renewal_rejected(&mut self, reply: &DhcpReply, now: Duration) {
        let Some((held, lease)) = &mut self.lease else { return };
        lease.expires_at = lease.expires_at.min(unix_secs(now + NAK_GRACE_PERIOD));
        self.may_reclaim &= reply.kind == ReplyKind::Nak;
        let what = match reply.kind {
            ReplyKind::Nak => "sent DHCPNAK".to_owned(),
            _ => format!("returned a different address ({})", reply.address),
        };
        self.problem = Some(format!(
            "DHCP server {} {what} when announcer tried to renew {held}; requesting a new lease, which may have a \
             different address",
            reply.server
        ));
        self.enter(Phase::Discovering, now);
    }

    /// Handles a DHCPACK that grants or renews the lease.
    fn hold(&mut self, reply: &DhcpReply, now: Duration) {
        let length = Duration::from_secs(reply.lease.into());
        // T1 must be earlier than the expiry, and defaults to half of the lease time (RFC 2131 section 4.4.5).
        let renew = reply.renew.filter(|seconds| *seconds < reply.lease);
        let renew = renew.map_or(length / 2, |seconds| Duration::from_secs(seconds.into()));
        let expires_at = unix_secs(now + length);
        let lease = DhcpLease { client: self.desired.client.clone(), server: reply.server, expires_at };
        (self.lease, self.previous, self.problem) = (Some((reply.address, lease)), Some(reply.address), None);
        self.enter(Phase::Bound, now + renew.max(INITIAL_RETRY_INTERVAL));
    }

    fn answer(&self) -> DhcpAnswer {
        DhcpAnswer { lease: self.lease.clone(), problem: self.problem.clone() }
    }
}

fn unix_secs(time: Duration) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

fn expiry(lease: &DhcpLease) -> Duration {
    Duration::from_secs(lease.expires_at.unsigned_abs())
}

#[cfg(test)]
mod tests;
