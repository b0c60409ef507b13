//! The LAN: one switch with the nodes and a router. The API server is behind the router. Clients are too, or
//! share its switch port.

use std::net::{IpAddr, Ipv4Addr};

use announcer_core::state::Mac;
use announcer_schedule::{Fault, MAX_NODES, NodeId, Schedule, Watch};
use rand::RngExt;

use crate::generate::Random;

/// A port of the simulated switch, identified by the index of the node connected to it, or by [`ROUTER`].
pub(crate) type Port = usize;

pub(crate) const ROUTER: Port = MAX_NODES;

/// The index of each node's interface on the LAN.
pub(crate) const LINK_INDEX: u32 = 2;

pub(crate) fn mac(port: Port) -> Mac {
    Mac([2, 0, 0, 0, 0, port as u8 + 1])
}

/// The prefix length of the LAN. Its lower half has the VIPs, and its upper half the nodes and the router.
pub(crate) const PREFIX_LENGTH: u8 = 23;

pub(crate) fn address(port: Port) -> IpAddr {
    Ipv4Addr::new(192, 0, 3, port as u8 + 1).into()
}

/// Whether the LAN is dual-stack.
pub(crate) fn has_ipv6(schedule: &Schedule) -> bool {
    schedule.services.iter().any(|service| service.is_ipv6)
}

pub(crate) fn ipv6_address(port: Port) -> IpAddr {
    [0x2001, 0xdb8, 0, 0, 0, 0, 0, port as u16 + 1].into()
}

/// Returns the switch port of the machine with this MAC address, or `None` for the broadcast address.
pub(crate) fn port_of_mac(mac: Mac) -> Option<Port> {
    usize::from(mac.0[5]).checked_sub(1).filter(|port| *port <= ROUTER)
}

pub(crate) fn port_of_address(address: IpAddr) -> Option<Port> {
    let last_octet = match address {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(ip) => ip.octets()[15],
    };
    let port = usize::from(last_octet).checked_sub(1)?;
    (port <= ROUTER && [self::address(port), ipv6_address(port)].contains(&address)).then_some(port)
}

/// The faults that are currently active in the simulated cluster.
#[derive(Debug, Default)]
pub(crate) struct Faults(pub(crate) Vec<Fault>);

impl Faults {
    pub(crate) fn has(&self, fault: Fault) -> bool {
        self.0.contains(&fault)
    }

    pub(crate) fn any(&self, matches: impl Fn(Fault) -> bool) -> bool {
        self.0.iter().copied().any(matches)
    }

    /// Whether a fault stalls or delays one of the node's watches.
    pub(crate) fn is_watch_late(&self, node: NodeId, watch: Watch) -> bool {
        self.has(Fault::StallWatch(node, watch)) || self.has(Fault::DelayWatch(node, watch))
    }

    /// Whether a fault stalls or delays this watch on any node.
    pub(crate) fn has_late_watch(&self, watch: Watch) -> bool {
        self.any(|fault| matches!(fault, Fault::StallWatch(_, late) | Fault::DelayWatch(_, late) if late == watch))
    }

    pub(crate) fn has_carrier(&self, node: NodeId) -> bool {
        !self.has(Fault::Unplug(node)) && !self.has(Fault::SwitchOff)
    }

    pub(crate) fn is_paused(&self, node: NodeId) -> bool {
        self.has(Fault::Pause(node)) || self.has(Fault::PauseWithClockJump(node))
    }

    /// Returns the percentage of a node's frames that its worst [`Fault::Loss`] drops.
    pub(crate) fn loss_percent(&self, node: NodeId) -> usize {
        let rates = self.0.iter().filter_map(|fault| match *fault {
            Fault::Loss(lossy, percent) if lossy == node => Some(percent),
            _ => None,
        });
        rates.max().unwrap_or(0)
    }

    /// Whether the switch passes frames from `from` to `to`, apart from random loss.
    pub(crate) fn connects(&self, from: Port, to: Port) -> bool {
        from == to
            || !self.any(|fault| match fault {
                Fault::SwitchOff => true,
                Fault::Silence(node) | Fault::Unplug(node) | Fault::PowerLoss(node) => node == from || node == to,
                Fault::Split(a, b) => (a, b) == (from, to) || (b, a) == (from, to),
                Fault::CutRouter(node) => (node, ROUTER) == (from, to) || (ROUTER, node) == (from, to),
                Fault::OneWay(a, b) => (a, b) == (from, to),
                _ => false,
            })
    }

    /// Returns whether the machines on switch ports `a` and `b` can communicate: neither is paused, and the switch
    /// passes frames in both directions. Random frame loss is ignored.
    pub(crate) fn reach_each_other(&self, a: Port, b: Port) -> bool {
        self.connects(a, b) && self.connects(b, a) && !self.is_paused(a) && !self.is_paused(b)
    }

    /// Returns whether a frame from switch port `from` reaches port `to`, taking partitions and random frame loss into
    /// account.
    pub(crate) fn carries(&self, from: Port, to: Port, random: &mut Random) -> bool {
        from == to || self.connects(from, to) && !self.loses_frame(from, random) && !self.loses_frame(to, random)
    }

    /// Decides at random whether the link of a switch port loses a frame.
    pub(crate) fn loses_frame(&self, port: Port, random: &mut Random) -> bool {
        let percent = self.loss_percent(port);
        percent > 0 && random.random_range(0..100) < percent
    }

    /// Whether the node's agent and kubelet can reach the API server. Random frame loss is ignored, because TCP
    /// retransmits.
    pub(crate) fn reaches_api(&self, node: NodeId) -> bool {
        self.reach_each_other(node, ROUTER)
            && !self.has(Fault::ApiDown)
            && !self.has(Fault::RouterDown)
            && !self.has(Fault::ApiHang)
            && !self.has(Fault::CutApi(node))
    }
}
