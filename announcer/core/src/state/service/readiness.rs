//! Interprets the conditions of an endpoint. Their fields are private, so no other module can.

use serde::{Deserialize, Serialize};

use crate::state::Service;

/// The `conditions` of an endpoint in an EndpointSlice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EndpointConditions {
    ready: bool,
    serving: bool,
    terminating: bool,
}

/// Whether an endpoint can accept new flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// The endpoint is ready, or its Service sets `publishNotReadyAddresses`.
    Ready,
    /// The endpoint is terminating and still serving. It gets new flows only if no endpoint is ready (KEP-1669).
    Draining,
    /// The endpoint is starting, or fails its readiness probe.
    NotReady,
    /// The endpoint is terminating and no longer serving.
    Stopped,
}

impl EndpointConditions {
    /// Applies the defaults for absent conditions: an endpoint is ready (discovery/v1), is serving if it is ready, and
    /// is not terminating.
    #[must_use]
    pub fn new(ready: Option<bool>, serving: Option<bool>, terminating: Option<bool>) -> Self {
        let ready = ready.unwrap_or(true);
        Self { ready, serving: serving.unwrap_or(ready), terminating: terminating.unwrap_or(false) }
    }

    pub(in crate::state) fn readiness(self, service: &Service) -> Readiness {
        if self.ready || service.publish_not_ready {
            Readiness::Ready
        } else if !self.terminating {
            Readiness::NotReady
        } else if self.serving {
            Readiness::Draining
        } else {
            Readiness::Stopped
        }
    }

    /// Whether the endpoint has stopped being ready or serving since it had the conditions `earlier`.
    pub(in crate::state) fn is_worse_than(self, earlier: Self) -> bool {
        earlier.ready && !self.ready || earlier.serving && !self.serving
    }

    /// Returns a key that sorts healthier conditions first.
    pub(in crate::state) fn rank(self) -> impl Ord {
        (!self.ready, !self.serving, self.terminating)
    }
}
