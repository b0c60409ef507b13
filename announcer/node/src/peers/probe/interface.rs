//! Tracks whether a local interface works. Unanswered probes count against a peer only while the interface is known to
//! work.

use std::{collections::BTreeSet, net::IpAddr};

use announcer_core::state::{Mac, Moment};

use super::{
    frames::FrameKind,
    kernel_probe::{self, KernelProbe},
    loss::LossScore,
    outbox::Outbox,
    targets::{InterfaceId, OwnPort, PeerAddress},
    timing::Timing,
};

#[derive(Debug, Clone, Copy)]
struct Period {
    from: Moment,
    until: Moment,
}

#[derive(Debug)]
pub(super) struct Interface {
    pub(super) id: InterfaceId,
    pub(super) port: OwnPort,
    timing: Timing,
    gateways: BTreeSet<IpAddr>,
    gateways_probed_at: Option<Moment>,
    /// Number of times that the gateways were probed since the last reply from one.
    unanswered_gateway_probes: usize,
    /// The gateway that has answered last.
    answering_gateway: Option<PeerAddress>,
    pub(super) gateway_loss: LossScore,
    /// The latest period during which the interface was known to work. It is bounded by the send times of the first and
    /// the last answered probe. A long gap between replies starts a new period.
    worked: Option<Period>,
    /// Whether a peer on this interface may soon be declared dead, or this node may be losing frames. If so, replies
    /// from other peers are needed to show that the local interface is not at fault.
    pub(super) needs_witness: bool,
    /// When the last ARP probe was sent on this interface.
    pub(super) arp_sent_at: Option<Moment>,
    pub(super) ndp_sent_at: Option<Moment>,
}

impl Interface {
    pub(super) fn new(id: InterfaceId, port: OwnPort, timing: Timing) -> Self {
        Self {
            id,
            port,
            timing,
            gateways: BTreeSet::new(),
            gateways_probed_at: None,
            unanswered_gateway_probes: 0,
            answering_gateway: None,
            gateway_loss: LossScore::default(),
            worked: None,
            needs_witness: false,
            arp_sent_at: None,
            ndp_sent_at: None,
        }
    }

    pub(super) fn set_gateways(&mut self, gateways: Option<&BTreeSet<IpAddr>>) {
        self.gateways = gateways.cloned().unwrap_or_default();
    }

    /// Records a reply to a probe sent at `sent_at`, which shows that the interface worked in both directions then.
    pub(super) fn on_answer(&mut self, sent_at: Moment) {
        match &mut self.worked {
            Some(period) if sent_at.since(period.until) <= self.timing.witness_gap() => {
                period.until = period.until.max(sent_at);
            }
            _ => self.worked = Some(Period { from: sent_at, until: sent_at }),
        }
    }

    /// Whether the interface was known to work both before and after `at`.
    pub(super) fn worked_at(&self, at: Moment) -> bool {
        self.worked.is_some_and(|period| period.from <= at && at <= period.until)
    }

    /// Whether a recent reply shows that the interface works.
    pub(super) fn is_working(&self, now: Moment) -> bool {
        self.worked.is_some_and(|period| now.since(period.until) <= self.timing.witness_gap())
    }

    /// Sends an ARP or NDP probe on this interface.
    pub(super) fn probe_kernel(&mut self, probe: KernelProbe, now: Moment, outbox: &mut Outbox) {
        let sent_at = if probe.kind == FrameKind::Ndp { &mut self.ndp_sent_at } else { &mut self.arp_sent_at };
        *sent_at = Some(now);
        outbox.send_kernel_probe(&self.id, probe);
    }

    /// Probes the gateways, unless a recent reply shows that the interface works.
    pub(super) fn seek_witness(&mut self, now: Moment, outbox: &mut Outbox) {
        if self.worked.is_none_or(|period| now.since(period.until) >= self.timing.kernel_interval()) {
            self.probe_gateways(None, now, outbox);
        }
    }

    /// Probes a gateway to measure packet loss. That can continue for days, so it avoids broadcasts.
    pub(super) fn measure_loss(&mut self, now: Moment, outbox: &mut Outbox) {
        self.probe_gateways(self.answering_gateway, now, outbox);
    }

    /// Probes the gateways for the [`GatewayCheck`](super::gateway_check::GatewayCheck). It uses a broadcast only after
    /// a probe was lost, because the gateway's MAC address may have changed.
    pub(super) fn check_gateways(&mut self, now: Moment, outbox: &mut Outbox) {
        let only = self.answering_gateway.filter(|_| self.unanswered_gateway_probes == 0);
        self.probe_gateways(only, now, outbox);
    }

    /// Returns the number of probes since a gateway last answered, or `None` if the interface has no gateway.
    pub(super) fn missed_gateway_probes(&self) -> Option<usize> {
        (!self.gateways.is_empty()).then_some(self.unanswered_gateway_probes)
    }

    /// Probes all gateways, or `only` one by unicast, unless they were just probed.
    fn probe_gateways(&mut self, only: Option<PeerAddress>, now: Moment, outbox: &mut Outbox) {
        if self.gateways_probed_at.is_some_and(|at| now.since(at) < self.timing.kernel_interval()) {
            return;
        }
        self.unanswered_gateway_probes += 1;
        self.gateways_probed_at = Some(now);
        let probes: Vec<KernelProbe> = match only {
            Some(gateway) => kernel_probe::to_host(&gateway, &self.port).into_iter().collect(),
            None => self.gateways.iter().filter_map(|gateway| kernel_probe::to_gateway(*gateway, &self.port)).collect(),
        };
        for probe in probes {
            self.probe_kernel(probe, now, outbox);
        }
    }

    /// Handles an ARP or NDP reply. Returns whether it came from a probed gateway.
    pub(super) fn on_kernel_answer(&mut self, address: IpAddr, from: Mac) -> bool {
        if !self.gateways.contains(&address) || from == self.port.mac {
            return false;
        }
        let Some(sent_at) = self.gateways_probed_at else { return false };
        self.answering_gateway = Some(PeerAddress { mac: from, ip: address, is_routed: false });
        // Several gateways may answer one probe. Only the first reply is a sample of the loss.
        if self.unanswered_gateway_probes > 0 {
            self.gateway_loss.on_answer(self.unanswered_gateway_probes - 1, sent_at);
        }
        self.unanswered_gateway_probes = 0;
        self.on_answer(sent_at);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn interface_is_considered_working_only_while_replies_keep_arriving() {
        let at = |ms| Moment(Duration::from_millis(ms));
        let port = OwnPort { index: 2, mac: Mac([2, 0, 0, 0, 0, 1]), ipv4: None, ipv6: None, link_local: None };
        let mut interface = Interface::new(InterfaceId::direct("eth0"), port, Timing::default());
        assert!(!interface.worked_at(at(0)) && !interface.is_working(at(0)));
        [100, 150, 210].into_iter().for_each(|ms| interface.on_answer(at(ms)));
        assert!(
            interface.worked_at(at(100))
                && interface.worked_at(at(180))
                && !interface.worked_at(at(211))
                && !interface.worked_at(at(99))
        );
        interface.on_answer(at(271));
        assert!(
            !interface.worked_at(at(240))
                && !interface.worked_at(at(180))
                && interface.is_working(at(331))
                && !interface.is_working(at(332))
        );
    }
}
