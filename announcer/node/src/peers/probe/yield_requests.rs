//! Yield requests: after taking over a VIP, this node repeatedly requests that the previous leader's datapath stop
//! announcing it, until that datapath confirms.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::state::{Moment, NodeName};

use super::{
    targets::Failover,
    timing::{BURST, BURST_FRAMES, MAX_YIELD_REQUEST_PAUSE, YIELD_REQUEST_PAUSE},
};

#[derive(Debug, Default)]
pub(super) struct YieldRequests {
    vips: BTreeMap<IpAddr, YieldRequest>,
    /// For each VIP, when to next request that its previous leader stop announcing it (a yield request). A VIP is
    /// omitted if its previous leader has given it up or is unreachable.
    due: BTreeSet<(Moment, IpAddr)>,
    /// The start of the current rate-limiting interval.
    burst_began_at: Moment,
    /// Number of requests sent since `burst_began_at`.
    burst_frames: usize,
}

#[derive(Debug)]
struct YieldRequest {
    failover: Failover,
    /// When the next request is due. The VIP is stored under this time in the `due` set.
    due_at: Option<Moment>,
    sent_count: u32,
    /// The nonce of the last request.
    nonce: u64,
    /// The election term that the previous leader reported when it last refused to give up the VIP.
    refused_term: Option<u64>,
}

impl YieldRequests {
    /// Replaces the set of VIPs that this node has taken over. Yield requests for new VIPs are due immediately.
    pub(super) fn set(&mut self, failovers: &BTreeMap<IpAddr, Failover>, now: Moment) {
        let removed: Vec<IpAddr> = self
            .vips
            .iter()
            .filter(|(vip, request)| failovers.get(vip) != Some(&request.failover))
            .map(|(vip, _)| *vip)
            .collect();
        for vip in removed {
            self.schedule(vip, None);
            self.vips.remove(&vip);
        }
        for (vip, failover) in failovers {
            if !self.vips.contains_key(vip) {
                let request = YieldRequest {
                    failover: failover.clone(),
                    due_at: None,
                    sent_count: 0,
                    nonce: 0,
                    refused_term: None,
                };
                self.vips.insert(*vip, request);
                self.schedule(*vip, Some(now));
            }
        }
    }

    fn schedule(&mut self, vip: IpAddr, due_at: Option<Moment>) {
        let Some(request) = self.vips.get_mut(&vip) else { return };
        if let Some(before) = request.due_at {
            self.due.remove(&(before, vip));
        }
        request.due_at = due_at;
        self.due.extend(due_at.map(|due_at| (due_at, vip)));
    }

    /// Resends all yield requests to a node whose datapath has recovered. The datapath may have lost its record of the
    /// VIPs that it gave up.
    pub(super) fn on_peer_back(&mut self, node: &NodeName, now: Moment) {
        let vips: Vec<IpAddr> =
            self.vips.iter().filter(|(_, request)| request.failover.from == *node).map(|(vip, _)| *vip).collect();
        for vip in vips {
            if let Some(request) = self.vips.get_mut(&vip) {
                request.sent_count = 0;
            }
            self.schedule(vip, Some(now));
        }
    }

    /// Sends the yield requests that are due.
    ///
    /// `send` returns the request's nonce, or `None` if the previous leader is unreachable. In that case, the request
    /// is deferred until the previous leader recovers.
    pub(super) fn tick(&mut self, now: Moment, mut send: impl FnMut(IpAddr, &Failover) -> Option<u64>) {
        if now.since(self.burst_began_at) >= BURST {
            self.burst_began_at = now;
            self.burst_frames = 0;
        }
        while let Some(&(due_at, vip)) = self.due.first() {
            if due_at > now || self.burst_frames >= BURST_FRAMES {
                return;
            }
            self.due.pop_first();
            let Some(request) = self.vips.get_mut(&vip) else { continue };
            let Some(nonce) = send(vip, &request.failover) else {
                self.schedule(vip, None);
                continue;
            };
            let pause = YIELD_REQUEST_PAUSE * 2_u32.pow(request.sent_count.min(16));
            request.nonce = nonce;
            request.sent_count += 1;
            self.burst_frames += 1;
            self.schedule(vip, Some(now + pause.min(MAX_YIELD_REQUEST_PAUSE)));
        }
    }

    /// Returns the next deadline for [`Self::tick`].
    pub(super) fn wakes_at(&self) -> Option<Moment> {
        let (due_at, _) = self.due.first()?;
        let is_full = self.burst_frames >= BURST_FRAMES;
        Some(if is_full { (*due_at).max(self.burst_began_at + BURST) } else { *due_at })
    }

    /// Whether a reply from `node` with this nonce matches the latest yield request for `vip`.
    pub(super) fn is_response(&self, vip: IpAddr, node: &str, nonce: u64) -> bool {
        self.vips.get(&vip).is_some_and(|request| {
            request.due_at.is_some()
                && request.sent_count > 0
                && request.nonce == nonce
                && *request.failover.from == *node
        })
    }

    /// Stops sending yield requests for a VIP that the previous leader has given up.
    pub(super) fn on_yielded(&mut self, vip: IpAddr) {
        self.schedule(vip, None);
    }

    /// Handles the previous leader's refusal to give up `vip`. `term` is the previous leader's election term. Returns
    /// true if that term is newly reported and is at least as high as this node's.
    ///
    /// This node keeps sending requests, because its agent may claim the VIP again with a higher term.
    pub(super) fn on_refused(&mut self, vip: IpAddr, term: u64) -> bool {
        let Some(request) = self.vips.get_mut(&vip).filter(|request| term >= request.failover.term) else {
            return false;
        };
        let is_new = request.refused_term != Some(term);
        request.refused_term = Some(term);
        is_new
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(ms: u64) -> Moment {
        Moment(Duration::from_millis(ms))
    }

    fn failovers(vips: u32, term: u64) -> BTreeMap<IpAddr, Failover> {
        (0..vips)
            .map(|n| (IpAddr::from((0x0a00_0000 + n).to_be_bytes()), Failover { from: "n2".into(), term }))
            .collect()
    }

    #[test]
    fn vip_failover_request_is_retransmitted_with_backoff_until_acknowledged() {
        let mut requests = YieldRequests::default();
        requests.set(&failovers(1, 3), at(0));
        let (vip, mut sent_at) = ([10, 0, 0, 0].into(), Vec::new());
        while let Some(due_at) = requests.wakes_at().filter(|due_at| *due_at < at(4_000)) {
            requests.tick(due_at, |_, failover| (failover.term == 3).then_some(7));
            sent_at.push(due_at.0.as_millis());
        }
        assert_eq!(sent_at, [0, 20, 60, 140, 300, 620, 1_260, 2_260, 3_260]);
        assert!(
            requests.is_response(vip, "n2", 7)
                && !requests.is_response(vip, "n2", 8)
                && !requests.is_response(vip, "n3", 7)
        );
        assert!(requests.on_refused(vip, 3) && !requests.on_refused(vip, 3) && !requests.on_refused(vip, 2));
        requests.on_yielded(vip);
        assert_eq!(requests.wakes_at(), None);
        assert!(!requests.is_response(vip, "n2", 7));
        requests.set(&failovers(1, 3), at(5_000));
        assert_eq!(requests.wakes_at(), None, "an unchanged failover sends no new request");
        requests.set(&failovers(1, 4), at(5_000));
        assert_eq!(requests.wakes_at(), Some(at(5_000)), "a new term sends a new request");
    }

    #[test]
    fn pending_vip_failover_requests_are_sent_when_old_leader_recovers() {
        let mut requests = YieldRequests::default();
        requests.set(&failovers(2, 3), at(0));
        requests.tick(at(0), |_, _| None);
        assert_eq!(requests.wakes_at(), None);
        requests.on_peer_back(&"n3".into(), at(900));
        assert_eq!(requests.wakes_at(), None);
        requests.on_peer_back(&"n2".into(), at(900));
        assert_eq!(requests.wakes_at(), Some(at(900)));
    }

    #[test]
    fn failover_requests_for_thousands_of_vips_are_rate_limited() {
        let mut requests = YieldRequests::default();
        requests.set(&failovers(5_000, 3), at(0));
        let mut requested = BTreeSet::new();
        while requested.len() < 5_000 {
            let due_at = requests.wakes_at().unwrap();
            let mut frames = 0;
            requests.tick(due_at, |vip, _| {
                frames += 1;
                requested.insert(vip);
                Some(1)
            });
            assert!((1..=BURST_FRAMES).contains(&frames));
            assert!(due_at < at(400), "{due_at:?}");
        }
    }
}
