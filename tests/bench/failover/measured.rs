//! The impact of a fault on the LAN's clients.

use std::{fmt, time::Duration};

use anyhow::Result;
use serde::Serialize;

use crate::support::lab::{sampler::Answers, traffic::Impact};

/// The result of one fault injection round.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Measured {
    /// Longest period in which new connections failed, in milliseconds.
    pub(super) outage: u64,
    /// Whether the outage ended before the fault was reverted.
    pub(super) over: bool,
    /// Number of long-lived connections that broke although their pod survived. `died` counts the connections whose pod
    /// stopped.
    pub(super) broken: usize,
    pub(super) died: usize,
    /// Milliseconds during which no node answered ARP for the VIP. `several` is the time during which multiple nodes
    /// answered.
    pub(super) unanswered: u64,
    pub(super) several: u64,
}

impl Measured {
    pub(super) fn new(impact: &Impact, arp: &Answers, over: bool) -> Result<Self> {
        let ms = |time: Duration| u64::try_from(time.as_millis());
        Ok(Self {
            outage: ms(impact.outage())?,
            over,
            broken: impact.broken.len(),
            died: impact.lost_with_pod,
            unanswered: ms(arp.unanswered())?,
            several: ms(arp.by_several())?,
        })
    }
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { outage, broken, died, unanswered, several, .. } = self;
        let more = if self.over { "" } else { " (until the fault was reverted)" };
        write!(
            f,
            "outage {outage} ms{more}; {broken} broken, {died} lost with their pod; ARP: unanswered {unanswered} ms, \
             duplicate {several} ms"
        )
    }
}
