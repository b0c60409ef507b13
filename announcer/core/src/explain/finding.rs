//! The steps of `explain` and their results.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Message, Reason};

/// A check that `explain` runs on the path from a client to a pod. The variants are listed in execution order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Step {
    /// Checks that the given name or IP address maps to a Service.
    Target,
    /// Checks that the Service has a load balancer IP.
    Address,
    /// Checks that a node announces the load balancer IP.
    Announcement,
    /// Checks that the Service exposes the requested port.
    Port,
    /// Checks that the Service allows traffic from the client.
    Client,
    /// Informational: names the Service's forwarding mode.
    Forwarding,
    /// Checks that the Service has ready endpoints.
    Endpoints,
    /// Checks that hypervisor firewalls do not block traffic between nodes.
    Firewalls,
    /// Checks that no backend node has a smaller MTU than the VIP's leader.
    Mtu,
    /// Checks that the datapath delivers synthetic packets to a pod.
    Datapath,
    /// Checks that ARP or NDP resolves the VIP to its leader's MAC address.
    Neighbours,
    /// Informational: lists the test connections that were opened.
    TestConnection,
    /// Checks that a pod accepts a test connection to the load balancer IP.
    Connection,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Target => "target",
            Self::Address => "address",
            Self::Announcement => "announcement",
            Self::Port => "port",
            Self::Client => "client",
            Self::Forwarding => "forwarding",
            Self::Endpoints => "endpoints",
            Self::Firewalls => "firewalls",
            Self::Mtu => "MTU",
            Self::Datapath => "datapath",
            Self::Neighbours => "ARP and NDP",
            Self::TestConnection => "test connection",
            Self::Connection => "connection",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Passed,
    Failed,
    /// The check could not be run from this host. The message describes how to run it.
    Unknown,
}

/// The result of one `explain` check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    pub step: Step,
    pub verdict: Verdict,
    /// The machine-readable reason. May be `None` only if the step passed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// Human-readable message, with the remedy if the step failed.
    pub text: String,
}

impl Finding {
    pub(super) fn new(step: Step, verdict: Verdict, text: impl Into<Message>) -> Self {
        let Message { reason, text } = text.into();
        Self { step, verdict, reason, text }
    }

    pub(super) fn passed(step: Step, text: impl Into<Message>) -> Self {
        Self::new(step, Verdict::Passed, text)
    }

    pub(super) fn broken(step: Step, text: impl Into<Message>) -> Self {
        Self::new(step, Verdict::Failed, text)
    }
}
