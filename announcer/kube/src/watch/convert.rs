//! Conversion helpers shared by several resource kinds. Values that cannot be parsed are dropped.

use std::net::IpAddr;

use announcer_core::state::{ObjectName, Protocol};

use super::RawObject;

pub(super) fn name(object: &RawObject) -> String {
    object.metadata.name.clone().unwrap_or_default()
}

pub(super) fn object_name(object: &RawObject) -> ObjectName {
    ObjectName { namespace: object.metadata.namespace.clone().unwrap_or_default(), name: name(object) }
}

/// Parses `texts` as IP addresses, skipping other values such as hostnames and a headless Service's `None`.
pub(super) fn addresses<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<IpAddr> {
    texts.into_iter().filter_map(|text| text.trim().parse().ok()).collect()
}

/// Converts the API's `i32` to a port number. Returns `None` if it is out of range.
pub(super) fn port(number: i32) -> Option<u16> {
    u16::try_from(number).ok().filter(|port| *port != 0)
}

/// Parses a protocol name, defaulting to TCP as the API does.
pub(super) fn protocol(text: Option<&str>) -> Option<Protocol> {
    match text {
        None | Some("TCP") => Some(Protocol::Tcp),
        Some("UDP") => Some(Protocol::Udp),
        Some("SCTP") => Some(Protocol::Sctp),
        Some(_) => None,
    }
}
