//! Parses and validates setting values from flags, environment variables and the configuration file.

use std::{net::SocketAddr, ops::RangeInclusive, time::Duration};

use announcer_core::state::{Classless, ForwardingMode, link_pattern::LinkPattern};
use announcer_node::peers::probe::Timing;
use clap::builder::{PossibleValuesParser, TypedValueParser};

/// What to do with packets to a port that no Service exposes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum UnservedPorts {
    /// Reply with a TCP reset or an ICMP error
    Reject,
    /// Drop silently
    Drop,
}

/// Whether to run duplicate address detection before first announcing an IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ConflictDetection {
    Yes,
    /// Skip detection, for networks with proxy ARP
    No,
}

/// Whether `--forwarding` overrides the Services' annotations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum EnforceForwarding {
    Yes,
    No,
}

/// Whether backend nodes on other L2 segments send replies directly to the client or through the node that announces
/// the VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Reply {
    Direct,
    /// Reply through the leader, for stateful routers that drop asymmetric connections
    Leader,
}

/// The tunnel mode (`--tunnel`), which determines when traffic between nodes is encapsulated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Tunnel {
    /// Tunnel across L2 segments, and to all nodes if a hypervisor firewall is detected
    Auto,
    /// Tunnel only across L2 segments
    Remote,
    /// Tunnel to all nodes over UDP (--peer-port) and reply through the leader, for VMs behind a hypervisor firewall
    Always,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}

/// Valid range of `--datapath-timeout`, which is how long the datapath keeps forwarding while the agent is down.
///
/// The agent restarts this timer periodically. With a shorter time, the timer could expire while the agent is merely
/// busy. With a longer time, a node whose agent is down would forward traffic based on very stale state.
const DATAPATH_TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(24 * 3600);

/// Valid range of the number of flow table entries. At the maximum size, the table uses 2.25 GiB of kernel memory.
const FLOWS: RangeInclusive<u32> = 1_024..=16_777_216;

/// Parses `--classless`. Written by hand because the core crate, which defines `Classless`, does not depend on clap.
pub(super) fn classless() -> impl TypedValueParser<Value = Classless> {
    PossibleValuesParser::new(["auto", "yes", "no"]).map(|text| match text.as_str() {
        "yes" => Classless::Yes,
        "no" => Classless::No,
        _ => Classless::Auto,
    })
}

/// Parses `--forwarding`.
pub(super) fn forwarding() -> impl TypedValueParser<Value = ForwardingMode> {
    PossibleValuesParser::new(["dsr", "passthrough"])
        .map(|text| if text == "dsr" { ForwardingMode::Dsr } else { ForwardingMode::Passthrough })
}

pub(super) fn datapath_timeout(text: &str) -> Result<Duration, String> {
    duration(text, &DATAPATH_TIMEOUTS, "expected a duration from 2s to 24h, such as 10m or 90s")
}

pub(super) fn failure_detection_time(text: &str) -> Result<Duration, String> {
    duration(text, &Timing::DETECTION_TIMES, "expected a duration from 100ms to 10s, such as 500ms or 2s")
}

fn duration(text: &str, range: &RangeInclusive<Duration>, hint: &str) -> Result<Duration, String> {
    let signed: jiff::SignedDuration = text.parse().map_err(|_| format!("invalid duration {text:?}: {hint}"))?;
    let time = Duration::try_from(signed).map_err(|_| format!("{text:?} is negative: {hint}"))?;
    range.contains(&time).then_some(time).ok_or_else(|| format!("{text:?} is out of range: {hint}"))
}

pub(super) fn interface(text: &str) -> Result<LinkPattern, String> {
    if text.is_empty() {
        return Err("the interface pattern is empty: expected an interface name or a regular expression".to_owned());
    }
    LinkPattern::parse(text).map_err(|error| error.to_string())
}

pub(super) fn listen(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| format!("invalid listen address {text:?}: expected IP:PORT, such as 127.0.0.1:7962"))
}

pub(super) fn flows(text: &str) -> Result<u32, String> {
    text.parse().ok().filter(|flows| FLOWS.contains(flows)).ok_or_else(|| {
        format!("invalid flow table size {text:?}: expected a number from {} to {}", FLOWS.start(), FLOWS.end())
    })
}

pub(super) fn port(text: &str) -> Result<u16, String> {
    text.parse()
        .ok()
        .filter(|port| *port != 0)
        .ok_or_else(|| format!("invalid port {text:?}: expected a number from 1 to 65535"))
}

pub(super) fn namespace(text: &str) -> Result<String, String> {
    name(text).ok_or_else(|| {
        format!(
            "{text:?} is not a valid namespace: use at most 63 lowercase letters, digits and '-', such as \
             announcer-system"
        )
    })
}

pub(super) fn object(text: &str) -> Result<String, String> {
    name(text).ok_or_else(|| {
        format!("{text:?} is not a valid Kubernetes object name: use at most 63 lowercase letters, digits and '-'")
    })
}

/// Validates a `spec.loadBalancerClass` value. Like the API server, it applies the syntax rules for label keys.
pub(super) fn class(text: &str) -> Result<String, String> {
    let is_valid = |text: &str, punctuation: &[char]| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(&c);
        let has_valid_ends = text.starts_with(char::is_alphanumeric) && text.ends_with(char::is_alphanumeric);
        has_valid_ends && text.chars().all(is_allowed)
    };
    let (prefix, name) = text.split_once('/').unwrap_or(("none", text));
    let valid =
        is_valid(prefix, &['-', '.']) && prefix.len() <= 253 && is_valid(name, &['-', '.', '_']) && name.len() <= 63;
    valid.then(|| text.to_owned()).ok_or_else(|| {
        format!(
            "{text:?} is not a valid loadBalancerClass: expected a label-style name, such as io.cilium/l2-announcer"
        )
    })
}

/// Validates an RFC 1123 label, which is a valid name for any Kubernetes object.
fn name(text: &str) -> Option<String> {
    let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let valid =
        (1..=63).contains(&text.len()) && text.chars().all(fits) && !text.starts_with('-') && !text.ends_with('-');
    valid.then(|| text.to_owned())
}
