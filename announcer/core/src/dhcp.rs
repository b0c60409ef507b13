//! A DHCP client (RFC 2131) that holds leases for Services. Pure: the time since the Unix epoch is an argument.
//!
//! No host has the address while it is asked for, and later a VIP's leader has it. So all messages are broadcast, and a lease is
//! renewed as after a reboot (state INIT-REBOOT): whichever node is the allocator can do it.

use std::{collections::BTreeMap, net::Ipv4Addr, time::Duration};

use crate::{
    stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a},
    state::{DhcpAnswer, DhcpClientId, DhcpLease, Mac},
};

/// Without an answer, a message is sent again after 1, 2, 4 … s (RFC 2131 section 4.1 begins with 4 s, for slower networks).
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(60);
/// After so many messages without an answer, the silence is a problem.
const PATIENCE: u32 = 3;
/// Time to wait after an address was declined (RFC 2131 section 3.1), and twice as long after each further one: servers keep
/// declined addresses from everybody, some for a day.
const AFTER_DECLINE: Duration = Duration::from_secs(10);
/// After so many declined addresses there is a problem.
const MAX_DECLINED: u32 = 3;

/// An address that a Service needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpWish {
    pub client: DhcpClientId,
    /// Anchored regular expression for the link to the server. None: the first that the agent serves.
    pub interface: Option<String>,
    /// The only address that will do. None: any.
    pub address: Option<Ipv4Addr>,
    /// The lease that an earlier allocator got.
    pub held: Option<(Ipv4Addr, DhcpLease)>,
    /// Another host has this address.
    pub declined: Option<Ipv4Addr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageKind {
    Discover,
    Request,
    Decline,
    Release,
}

/// A message to the server. It answers by broadcast.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpMessage {
    pub kind: MessageKind,
    pub transaction: u32,
    pub client: DhcpClientId,
    pub interface: Option<String>,
    /// The address that is asked for, declined or released.
    pub address: Option<Ipv4Addr>,
    pub server: Option<Ipv4Addr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyKind {
    Offer,
    Ack,
    Nak,
}

/// A message from a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpReply {
    pub kind: ReplyKind,
    pub transaction: u32,
    pub mac: Mac,
    pub address: Ipv4Addr,
    pub server: Ipv4Addr,
    /// In seconds; `u32::MAX` means for ever.
    pub lease: u32,
    /// When to renew it, in seconds, if the server says so (T1).
    pub renew: Option<u32>,
}

/// All clients, by their hardware addresses.
#[derive(Debug, Default)]
pub struct DhcpClients(BTreeMap<Mac, Client>);

#[derive(Debug)]
struct Client {
    wish: DhcpWish,
    phase: Phase,
    /// Messages sent in this phase.
    sent: u32,
    transaction: u32,
    next: Duration,
    problem: Option<String>,
    /// How many addresses were declined since a lease was renewed.
    declined: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    Discovering,
    /// A server has offered this address.
    Requesting(Ipv4Addr, Ipv4Addr),
    /// The lease holds. The next message renews it.
    Bound(Ipv4Addr, DhcpLease),
}

impl DhcpClients {
    /// Replaces what is wished for. Returns messages that give up what nobody needs any more.
    pub fn set(&mut self, wishes: Vec<DhcpWish>, now: Duration) -> Vec<DhcpMessage> {
        let mut wishes: BTreeMap<Mac, DhcpWish> = wishes.into_iter().map(|wish| (wish.client.mac, wish)).collect();
        let mut messages = Vec::new();
        self.0.retain(|mac, client| match wishes.remove(mac) {
            Some(wish) => {
                messages.extend(client.change(wish, now));
                true
            }
            None => {
                messages.extend(client.give_up(MessageKind::Release));
                false
            }
        });
        self.0.extend(wishes.into_iter().map(|(mac, wish)| (mac, Client::new(wish, now))));
        messages
    }

    /// Ends without giving anything up: another node renews the leases from now on.
    pub fn hand_over(&mut self) {
        self.0.clear();
    }

    /// The messages that are due.
    pub fn due(&mut self, now: Duration) -> Vec<DhcpMessage> {
        self.0.values_mut().filter(|client| client.next <= now).map(|client| client.send(now)).collect()
    }

    /// When the next message is due.
    #[must_use]
    pub fn next(&self) -> Option<Duration> {
        self.0.values().map(|client| client.next).min()
    }

    /// Whether a client waits for an answer.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.0.values().any(|client| client.sent > 0)
    }

    /// Takes a server's message. Ignores those for others.
    pub fn receive(&mut self, reply: &DhcpReply, now: Duration) {
        if let Some(client) = self.0.get_mut(&reply.mac).filter(|client| client.transaction == reply.transaction) {
            client.receive(reply, now);
        }
    }

    /// What is known of each wish.
    #[must_use]
    pub fn answers(&self) -> BTreeMap<Mac, DhcpAnswer> {
        self.0.iter().map(|(mac, client)| (*mac, client.answer())).collect()
    }
}

impl Client {
    fn new(wish: DhcpWish, now: Duration) -> Self {
        // The lease is renewed at once: that shows whether the server still knows it.
        let phase = match wish.held.clone() {
            Some((address, lease)) => Phase::Bound(address, lease),
            None => Phase::Discovering,
        };
        Self { wish, phase, sent: 0, transaction: 0, next: now, problem: None, declined: 0 }
    }

    fn change(&mut self, wish: DhcpWish, now: Duration) -> Option<DhcpMessage> {
        let old = self.address();
        // A server may offer the same address again.
        self.wish = DhcpWish { declined: wish.declined.or(self.wish.declined), ..wish };
        let is_declined = old.is_some() && old == self.wish.declined;
        let is_other = old.is_some() && self.wish.address.is_some() && self.wish.address != old;
        if !is_declined && !is_other {
            return None;
        }
        let message = self.give_up(if is_declined { MessageKind::Decline } else { MessageKind::Release });
        let mut pause = Duration::ZERO;
        if is_declined {
            pause = AFTER_DECLINE * 2_u32.pow(self.declined.min(8));
            self.declined += 1;
        }
        if self.declined >= MAX_DECLINED {
            self.problem = Some(
                "other hosts have the addresses that the DHCP server gives: free them there, or, where a router answers for every \
                 address, set --conflict-detection no"
                    .to_owned(),
            );
        }
        self.enter(Phase::Discovering, now + pause);
        message
    }

    fn address(&self) -> Option<Ipv4Addr> {
        match self.phase {
            Phase::Bound(address, _) => Some(address),
            _ => None,
        }
    }

    fn enter(&mut self, phase: Phase, next: Duration) {
        (self.phase, self.sent, self.next) = (phase, 0, next);
    }

    /// Decline or release of the address; None: the client has none.
    fn give_up(&self, kind: MessageKind) -> Option<DhcpMessage> {
        let Phase::Bound(address, lease) = &self.phase else { return None };
        Some(self.message(kind, Some(*address), Some(lease.server)))
    }

    fn message(&self, kind: MessageKind, address: Option<Ipv4Addr>, server: Option<Ipv4Addr>) -> DhcpMessage {
        let (client, interface) = (self.wish.client.clone(), self.wish.interface.clone());
        DhcpMessage { kind, transaction: self.transaction, client, interface, address, server }
    }

    fn send(&mut self, now: Duration) -> DhcpMessage {
        match &self.phase {
            Phase::Bound(address, lease) if expiry(lease) <= now => {
                self.problem.get_or_insert_with(|| format!("the DHCP lease of {address} is over"));
                self.enter(Phase::Discovering, now);
            }
            Phase::Requesting(..) if self.sent >= PATIENCE => self.enter(Phase::Discovering, now),
            _ => {}
        }
        if self.sent >= PATIENCE {
            self.problem = Some(match &self.phase {
                Phase::Bound(address, _) => format!("no DHCP server renews the lease of {address}: check the server"),
                _ => "no DHCP server answers: check that there is one on the LAN, or give the pool blocks".to_owned(),
            });
        }
        if self.sent == 0 {
            let seed = fnv1a(FNV_OFFSET_BASIS, &self.wish.client.mac.0) ^ now.as_nanos() as u64;
            self.transaction = finalise(seed) as u32;
        }
        let retry = (FIRST_RETRY * 2_u32.pow(self.sent.min(6))).min(LAST_RETRY);
        self.sent += 1;
        self.next = now + retry;
        match self.phase.clone() {
            Phase::Discovering => self.message(MessageKind::Discover, self.wish.address, None),
            Phase::Requesting(address, server) => self.message(MessageKind::Request, Some(address), Some(server)),
            Phase::Bound(address, lease) => {
                // At its end at the latest, another address is needed.
                self.next = self.next.min(expiry(&lease));
                self.message(MessageKind::Request, Some(address), None)
            }
        }
    }

    fn receive(&mut self, reply: &DhcpReply, now: Duration) {
        let DhcpReply { address, server, .. } = *reply;
        match (self.phase.clone(), reply.kind) {
            (Phase::Discovering, ReplyKind::Offer) => {
                let refused = if self.wish.address.is_some_and(|wanted| wanted != address) {
                    Some(format!(
                        "the DHCP server offers {address} instead: reserve the address there, or ask for no particular one"
                    ))
                } else if self.wish.declined == Some(address) {
                    Some(format!("the DHCP server offers {address}, which another host has: free it there"))
                } else {
                    None
                };
                match refused {
                    None => self.enter(Phase::Requesting(address, server), now),
                    problem => {
                        self.problem = problem;
                        // That host may be gone the next time.
                        self.wish.declined = None;
                        self.enter(Phase::Discovering, now + LAST_RETRY);
                    }
                }
            }
            (Phase::Requesting(wanted, _), ReplyKind::Ack) if wanted == address => self.hold(reply, now),
            (Phase::Requesting(..), ReplyKind::Nak) => self.enter(Phase::Discovering, now + FIRST_RETRY),
            (Phase::Bound(held, _), ReplyKind::Ack) if held == address => {
                self.declined = 0;
                self.hold(reply, now);
            }
            // The Service keeps its address for as long as the lease says.
            (Phase::Bound(held, lease), ReplyKind::Ack | ReplyKind::Nak) => {
                let what = if reply.kind == ReplyKind::Nak {
                    "refuses to renew".to_owned()
                } else {
                    format!("gives {address} for")
                };
                self.problem =
                    Some(format!("the DHCP server {what} the lease of {held}: the address changes when it ends"));
                let pause = expiry(&lease).saturating_sub(now) / 2;
                self.enter(Phase::Bound(held, lease.clone()), (now + pause.max(FIRST_RETRY)).min(expiry(&lease)));
            }
            _ => {}
        }
    }

    /// The server has given or renewed the lease.
    fn hold(&mut self, reply: &DhcpReply, now: Duration) {
        let length = Duration::from_secs(reply.lease.into());
        let renew = reply.renew.map_or(length / 2, |seconds| Duration::from_secs(seconds.into()).min(length));
        let expires_at = i64::try_from((now + length).as_secs()).unwrap_or(i64::MAX);
        let lease = DhcpLease { client: self.wish.client.clone(), server: reply.server, expires_at };
        self.problem = None;
        self.enter(Phase::Bound(reply.address, lease), now + renew.max(FIRST_RETRY));
    }

    fn answer(&self) -> DhcpAnswer {
        let lease = match &self.phase {
            Phase::Bound(address, lease) => Some((*address, lease.clone())),
            _ => None,
        };
        DhcpAnswer { lease, problem: self.problem.clone() }
    }
}

fn expiry(lease: &DhcpLease) -> Duration {
    Duration::from_secs(lease.expires_at.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
    const FIRST: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 50);
    const SECOND: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 51);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(1_000_000 + seconds)
    }

    fn wish() -> DhcpWish {
        let client = DhcpClientId { mac: Mac([2, 0, 0, 0, 0, 1]), host: "web".into(), pool: "lan".into() };
        DhcpWish { client, interface: None, address: None, held: None, declined: None }
    }

    fn reply(kind: ReplyKind, to: &DhcpMessage, address: Ipv4Addr) -> DhcpReply {
        let (transaction, mac) = (to.transaction, to.client.mac);
        DhcpReply { kind, transaction, mac, address, server: SERVER, lease: 100, renew: None }
    }

    /// The one message that is due.
    fn due(clients: &mut DhcpClients, now: Duration) -> DhcpMessage {
        let [message] = &clients.due(now)[..] else { panic!("not one message") };
        message.clone()
    }

    /// A client that has [`FIRST`] since second 0, for 100 s.
    fn bound() -> DhcpClients {
        let mut clients = DhcpClients::default();
        assert!(clients.set(vec![wish()], at(0)).is_empty());
        let discover = due(&mut clients, at(0));
        assert_eq!((discover.kind, discover.address), (MessageKind::Discover, None));
        clients.receive(&reply(ReplyKind::Offer, &discover, FIRST), at(0));
        let request = due(&mut clients, at(0));
        assert_eq!((request.kind, request.address, request.server), (MessageKind::Request, Some(FIRST), Some(SERVER)));
        clients.receive(&reply(ReplyKind::Ack, &request, FIRST), at(0));
        assert_eq!(held(&clients), (Some(FIRST), None));
        clients
    }

    fn held(clients: &DhcpClients) -> (Option<Ipv4Addr>, Option<String>) {
        let answer = clients.answers().into_values().next().unwrap();
        (answer.lease.map(|(address, _)| address), answer.problem)
    }

    #[test]
    fn a_lease_is_renewed_at_half_its_time_and_released_when_nobody_needs_it() {
        let mut clients = bound();
        assert_eq!((clients.next(), clients.is_waiting()), (Some(at(50)), false));
        let renewal = due(&mut clients, at(50));
        assert_eq!((renewal.kind, renewal.address, renewal.server), (MessageKind::Request, Some(FIRST), None));
        clients.receive(&reply(ReplyKind::Ack, &renewal, FIRST), at(50));
        assert_eq!(clients.next(), Some(at(100)));
        let released = clients.set(vec![], at(60));
        assert_eq!((released[0].kind, released[0].address), (MessageKind::Release, Some(FIRST)));
        assert_eq!(clients.next(), None);
    }

    #[test]
    fn a_server_that_is_away_costs_the_address_only_when_the_lease_is_over() {
        let mut clients = bound();
        let mut now = at(50);
        while now < at(100) {
            assert_eq!(due(&mut clients, now).kind, MessageKind::Request);
            now = clients.next().unwrap();
            assert_eq!(held(&clients).0, Some(FIRST));
        }
        assert!(held(&clients).1.unwrap().contains("no DHCP server renews"));
        assert_eq!((now, due(&mut clients, now).kind), (at(100), MessageKind::Discover));
        assert_eq!(held(&clients).0, None);
    }

    #[test]
    fn an_address_is_kept_to_the_end_if_the_server_refuses_it_or_gives_another() {
        for (kind, address) in [(ReplyKind::Nak, Ipv4Addr::UNSPECIFIED), (ReplyKind::Ack, SECOND)] {
            let mut clients = bound();
            let renewal = due(&mut clients, at(50));
            clients.receive(&reply(kind, &renewal, address), at(50));
            let (address, problem) = held(&clients);
            assert!(address == Some(FIRST) && problem.is_some());
            assert_eq!(clients.next(), Some(at(75)));
        }
    }

    #[test]
    fn the_next_allocator_renews_what_the_last_one_got() {
        let answer = bound().answers().into_values().next().unwrap();
        let mut clients = DhcpClients::default();
        clients.set(vec![DhcpWish { held: answer.lease, ..wish() }], at(10));
        assert_eq!(held(&clients).0, Some(FIRST));
        let renewal = due(&mut clients, at(10));
        assert_eq!((renewal.kind, renewal.address), (MessageKind::Request, Some(FIRST)));
    }

    #[test]
    fn an_address_that_another_host_has_is_declined_and_another_one_is_asked_for() {
        let mut clients = bound();
        let declined = clients.set(vec![DhcpWish { declined: Some(FIRST), ..wish() }], at(1));
        assert_eq!((declined[0].kind, declined[0].address), (MessageKind::Decline, Some(FIRST)));
        assert!(clients.due(at(10)).is_empty());
        let discover = due(&mut clients, at(11));
        clients.receive(&reply(ReplyKind::Offer, &discover, SECOND), at(11));
        let request = due(&mut clients, at(11));
        clients.receive(&reply(ReplyKind::Ack, &request, SECOND), at(11));
        assert_eq!(held(&clients).0, Some(SECOND));

        // A router that answers for every address must not have the server's range declined.
        clients.set(vec![DhcpWish { declined: Some(SECOND), ..wish() }], at(12));
        assert_eq!((clients.next(), held(&clients).1), (Some(at(12 + 20)), None));
        let discover = due(&mut clients, at(32));
        clients.receive(&reply(ReplyKind::Offer, &discover, FIRST), at(32));
        let request = due(&mut clients, at(32));
        clients.receive(&reply(ReplyKind::Ack, &request, FIRST), at(32));
        clients.set(vec![DhcpWish { declined: Some(FIRST), ..wish() }], at(33));
        assert_eq!(clients.next(), Some(at(33 + 40)));
        assert!(held(&clients).1.unwrap().contains("--conflict-detection no"));
    }

    #[test]
    fn only_the_address_that_is_asked_for_will_do_and_replies_to_others_are_ignored() {
        let mut clients = DhcpClients::default();
        clients.set(vec![DhcpWish { address: Some(SECOND), ..wish() }], at(0));
        let discover = due(&mut clients, at(0));
        assert_eq!(discover.address, Some(SECOND));
        let foreign = DhcpReply { transaction: !discover.transaction, ..reply(ReplyKind::Offer, &discover, SECOND) };
        clients.receive(&foreign, at(0));
        assert!(clients.due(at(0)).is_empty());
        clients.receive(&reply(ReplyKind::Offer, &discover, FIRST), at(0));
        assert!(held(&clients).1.unwrap().contains("offers 10.0.0.50 instead"));
        assert_eq!(clients.next(), Some(at(60)));
    }

    #[test]
    fn a_lan_without_a_server_is_asked_ever_more_seldom() {
        let mut clients = DhcpClients::default();
        clients.set(vec![wish()], at(0));
        let mut times = Vec::new();
        for _ in 0..9 {
            let now = clients.next().unwrap();
            times.push((now - at(0)).as_secs());
            due(&mut clients, now);
        }
        assert_eq!(times, [0, 1, 3, 7, 15, 31, 63, 123, 183]);
        assert!(held(&clients).1.unwrap().contains("no DHCP server answers"));
    }
}
