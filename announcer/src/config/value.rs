//! Checks the values of settings, which come from flags, the environment or the file.

use std::{net::SocketAddr, time::Duration};

use announcer_core::{ipam::Classless, state::link_pattern::LinkPattern};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde::Deserialize;

/// How connections to a port that no Service serves are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UnservedPorts {
    /// With a TCP reset or an ICMP error
    #[default]
    Reject,
    /// Silently
    Drop,
}

/// Whether to ask the LAN for other users of an address before its first announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConflictDetection {
    #[default]
    Yes,
    /// For LANs where a router answers for every address
    No,
}

/// Whether to use Cilium's pools and policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CiliumObjects {
    /// Leave them to Cilium
    #[default]
    Ignore,
    /// Use them like announcer's own
    Read,
}

/// How nodes on other segments send replies to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reply {
    #[default]
    Direct,
    /// Through the leader, for stateful routers that drop connections which they see in one direction only
    Leader,
}

/// Which nodes packets reach through a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Tunnel {
    /// Those on other segments, and all once it shows that firewalls stand between
    #[default]
    Auto,
    /// Those on other segments
    Remote,
    /// All, in UDP on the port of --peer-port, and replies back through the leader: for virtual machines behind a firewall at their port
    Always,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

/// With less, the datapath of a busy node could stop before its agent pushes the next deadline. With more, a node
/// without an agent would forward by a plan of yesterday.
const HOLD_TIMES: std::ops::RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(24 * 3600);

/// Allowed sizes of the flow table. 16 Mi flows take 2.25 GiB of kernel memory.
const FLOWS: std::ops::RangeInclusive<u32> = 1_024..=16_777_216;

/// Parses `--classless`. A parser by hand, as the core crate with the type `Classless` does not depend on clap.
pub(super) fn classless() -> impl TypedValueParser<Value = Classless> {
    PossibleValuesParser::new(["auto", "yes", "no"]).map(|text| match text.as_str() {
        "yes" => Classless::Yes,
        "no" => Classless::No,
        _ => Classless::Auto,
    })
}

pub(super) fn hold_time(text: &str) -> Result<Duration, String> {
    let hint = "give a time such as 10m or 90s, from 2s to 24h";
    let signed: jiff::SignedDuration = text.parse().map_err(|_| format!("{text:?} is not a time: {hint}"))?;
    let time = Duration::try_from(signed).map_err(|_| format!("{text:?} is negative: {hint}"))?;
    HOLD_TIMES.contains(&time).then_some(time).ok_or_else(|| format!("{text:?} is out of range: {hint}"))
}

pub(super) fn interface(text: &str) -> Result<LinkPattern, String> {
    if text.is_empty() {
        return Err(
            "an empty expression matches no interface: give an interface's name or a regular expression".to_owned()
        );
    }
    LinkPattern::parse(text).map_err(|error| error.to_string())
}

pub(super) fn listen(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| format!("{text:?} is not an address with a port: give one such as 127.0.0.1:7962"))
}

pub(super) fn flows(text: &str) -> Result<u32, String> {
    text.parse().ok().filter(|flows| FLOWS.contains(flows)).ok_or_else(|| {
        format!("{text:?} is not a size for the flow table: give a number from {} to {}", FLOWS.start(), FLOWS.end())
    })
}

/// The bits that kube-proxy uses: "masquerade this packet" and "drop this packet".
const KUBE_PROXY: u32 = 0xC000;

pub(super) fn reply_mark(text: &str) -> Result<u32, String> {
    let number = match text.strip_prefix("0x") {
        Some(digits) => u32::from_str_radix(digits, 16),
        None => text.parse(),
    };
    let mark = number.ok().filter(|mark| mark.is_power_of_two());
    let mark = mark.ok_or_else(|| format!("{text:?} is not one bit of a packet's mark: give one such as 0x1000"))?;
    if mark & KUBE_PROXY != 0 {
        return Err(format!(
            "{text} is used by kube-proxy: give a bit that nothing else on this node uses, such as 0x1000"
        ));
    }
    Ok(mark)
}

pub(super) fn port(text: &str) -> Result<u16, String> {
    text.parse()
        .ok()
        .filter(|port| *port != 0)
        .ok_or_else(|| format!("{text:?} is not a port: give a number from 1 to 65535"))
}

pub(super) fn namespace(text: &str) -> Result<String, String> {
    name(text).ok_or_else(|| {
        format!("{text:?} is not a valid namespace: use at most 63 lower case letters, digits and '-', such as announcer-system")
    })
}

pub(super) fn object(text: &str) -> Result<String, String> {
    name(text).ok_or_else(|| {
        format!(
            "{text:?} is not a valid name of a Kubernetes object: use at most 63 lower case letters, digits and '-'"
        )
    })
}

/// Checks a `spec.loadBalancerClass` by the API server's rule for it, which is that for label keys.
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
            "{text:?} is not a valid loadBalancerClass: write it as in the Services, such as io.cilium/l2-announcer"
        )
    })
}

/// Checks a label by RFC 1123, which Kubernetes accepts as a name of any object.
fn name(text: &str) -> Option<String> {
    let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let valid =
        (1..=63).contains(&text.len()) && text.chars().all(fits) && !text.starts_with('-') && !text.ends_with('-');
    valid.then(|| text.to_owned())
}
