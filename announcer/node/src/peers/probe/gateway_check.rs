//! Checks whether a node that has lost its BGP sessions, or all peers on one interface, has lost its gateways too.
//!
//! Such a node still answers its peers' probes, but cannot reach clients. Down sessions alone do not show that, because
//! they may be misconfigured. Neither do failed paths, because the fault may be at their other end.

use std::{collections::BTreeMap, time::Duration};

use announcer_core::state::{Connectivity, Moment};

use super::{outbox::Outbox, peer::Interfaces};

/// Interval between ARP or NDP probes to the gateways while the check runs.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive unanswered probes after which a gateway is lost.
const MAX_MISSED: usize = 3;

#[derive(Debug, Default)]
pub(super) struct GatewayCheck {
    /// When to probe next. `None` while the check does not run.
    pub(super) due: Option<Moment>,
    /// Number of probes since the check began.
    sent: usize,
    /// The verdict for each interface that has a gateway. Empty until [`MAX_MISSED`] probes have been sent.
    pub(super) results: BTreeMap<String, Connectivity>,
}

impl GatewayCheck {
    /// Sends the probes that are due, and updates the verdict. The check runs only while `is_needed`.
    pub(super) fn tick(&mut self, is_needed: bool, interfaces: &mut Interfaces, now: Moment, outbox: &mut Outbox) {
        if !is_needed {
            *self = Self::default();
            return;
        }
        if self.due.is_some_and(|due| now < due) {
            return;
        }
        self.results.clear();
        for interface in interfaces.values_mut() {
            if let Some(missed) = interface.missed_gateway_probes().filter(|_| self.sent >= MAX_MISSED) {
                let result = if missed < MAX_MISSED { Connectivity::Connected } else { Connectivity::Isolated };
                self.results.insert(interface.id.name.clone(), result);
            }
            interface.check_gateways(now, outbox);
        }
        self.sent = self.sent.saturating_add(1);
        self.due = Some(now + PROBE_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::peers::probe::{
        interface::Interface,
        simulation::{LINK, SECOND_LINK, address, mac_of, targets},
        targets::InterfaceId,
        timing::Timing,
    };

    #[test]
    fn each_interface_with_gateway_gets_its_own_verdict() {
        let (port, gateway) = (targets(0, 1).links[&InterfaceId::direct(LINK)], IpAddr::from(address(9)));
        let mut interfaces = Interfaces::new();
        for name in [LINK, SECOND_LINK, "without-gateway"] {
            interfaces
                .insert(InterfaceId::direct(name), Interface::new(InterfaceId::direct(name), port, Timing::default()));
        }
        for name in [LINK, SECOND_LINK] {
            interfaces.get_mut(&InterfaceId::direct(name)).unwrap().set_gateways(Some(&[gateway].into()));
        }
        let (mut check, mut outbox) = (GatewayCheck::default(), Outbox::new(0));
        for round in 0..4 {
            assert!(check.results.is_empty(), "verdict after {round} probes");
            check.tick(true, &mut interfaces, Moment(PROBE_INTERVAL * round), &mut outbox);
            interfaces.get_mut(&InterfaceId::direct(LINK)).unwrap().on_kernel_answer(gateway, mac_of(9));
        }
        assert_eq!(check.results.keys().collect::<Vec<_>>(), [LINK, SECOND_LINK]);
        assert_eq!(check.results[LINK], Connectivity::Connected);
        assert_eq!(check.results[SECOND_LINK], Connectivity::Isolated);
        check.tick(false, &mut interfaces, Moment(PROBE_INTERVAL * 4), &mut outbox);
        assert!(check.results.is_empty());
    }
}
