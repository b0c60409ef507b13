//! Which clients a Service admits, by its source ranges and [`names::SOURCE_RANGES_POLICY_ANNOTATION`].
//!
//! | Source ranges | Policy (case-insensitive) | Admitted clients |
//! | --- | --- | --- |
//! | none | any | all |
//! | some | absent, empty or `allow` | those in a valid range |
//! | all valid | `deny` | those in no range |
//! | one is invalid | `deny` | none |
//! | some | other | none |
//!
//! The first three rows are the behaviour of Cilium 1.20.5 (`pkg/loadbalancer/service.go`, `bpf/lib/lb.h`). Cilium
//! skips an invalid range and reads an unknown policy as `allow`; either can admit a client that was meant to be
//! excluded.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::names;
use crate::state::{Family, Service, SourceFilter};

/// Maximum number of invalid source ranges that are kept and reported for one Service.
const MAX_INVALID_RANGES: usize = 8;

/// Parses a Service's `loadBalancerSourceRanges`. Returns the valid CIDRs (`None` if no ranges are configured) and a
/// list of the invalid entries.
///
/// `annotation` applies only if the field is empty, as in `GetLoadBalancerSourceRanges` (Kubernetes,
/// `pkg/api/v1/service/util.go`).
#[must_use]
pub fn parse(mut texts: Vec<String>, annotation: &str) -> (Option<Vec<IpNet>>, Vec<String>) {
    if texts.is_empty() && !annotation.trim().is_empty() {
        texts = annotation.split(',').map(str::to_owned).collect();
    }
    if texts.is_empty() {
        return (None, Vec::new());
    }
    let (mut ranges, mut invalid) = (Vec::new(), Vec::new());
    for text in texts {
        match text.trim().parse::<IpNet>() {
            // An IPv4-mapped range would match no IPv4 client, so in a deny list it would silently admit them.
            Ok(IpNet::V6(range)) if range.network().to_ipv4_mapped().is_some() => invalid.push(text),
            Ok(range) => ranges.push(range.trunc()),
            Err(_) => invalid.push(text),
        }
    }
    invalid.truncate(MAX_INVALID_RANGES);
    invalid.shrink_to_fit();
    (Some(ranges), invalid)
}

/// A configuration error in a Service's source ranges. The caller adds the Service name to the message.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum SourceRangeError {
    #[error("source range {0:?} is not a valid CIDR and matches no client; use a CIDR such as 192.0.2.0/24")]
    InvalidAllowed(String),
    #[error(
        "source range {0:?} in the deny list is not a valid CIDR, so all clients are denied; use a CIDR such as \
         192.0.2.0/24"
    )]
    InvalidDenied(String),
    #[error(
        "annotation {key} has the unknown value {0:?}, so all clients are denied; set it to allow or deny",
        key = names::SOURCE_RANGES_POLICY_ANNOTATION
    )]
    UnknownPolicy(String),
}

impl SourceRangeError {
    /// Whether this error causes all clients to be denied.
    #[must_use]
    pub fn denies_all(&self) -> bool {
        !matches!(self, Self::InvalidAllowed(_))
    }
}

enum Policy<'s> {
    Allow,
    Deny,
    Unknown(&'s str),
}

impl Service {
    fn source_ranges_policy(&self) -> Policy<'_> {
        // Cilium's operator can write an empty value on a Gateway's Service.
        match self.annotations.get(names::SOURCE_RANGES_POLICY_ANNOTATION).map_or("", String::as_str) {
            value if value.is_empty() || value.eq_ignore_ascii_case("allow") => Policy::Allow,
            value if value.eq_ignore_ascii_case("deny") => Policy::Deny,
            value => Policy::Unknown(value),
        }
    }

    /// Whether the source ranges are a deny list.
    #[must_use]
    pub fn has_deny_list(&self) -> bool {
        matches!(self.source_ranges_policy(), Policy::Deny)
    }

    /// Whether kube-proxy or Cilium may admit clients that the source ranges exclude, so that the datapath must enforce
    /// them even in passthrough mode.
    #[must_use]
    pub fn may_proxy_misread_ranges(&self) -> bool {
        !matches!(self.source_ranges_policy(), Policy::Allow) || self.has_annotated_ranges
    }

    /// Returns the configuration errors in the Service's source ranges.
    #[must_use]
    pub fn source_range_errors(&self) -> Vec<SourceRangeError> {
        let invalid = self.bad_source_ranges.iter().cloned();
        match self.source_ranges_policy() {
            _ if self.source_ranges.is_none() => Vec::new(),
            Policy::Allow => invalid.map(SourceRangeError::InvalidAllowed).collect(),
            Policy::Deny => invalid.map(SourceRangeError::InvalidDenied).collect(),
            Policy::Unknown(value) => vec![SourceRangeError::UnknownPolicy(value.to_owned())],
        }
    }

    /// Whether the source ranges admit `client`.
    #[must_use]
    pub fn admits(&self, client: IpAddr) -> bool {
        let Some(ranges) = &self.source_ranges else { return true };
        let is_listed = ranges.iter().any(|range| range.contains(&client));
        match self.source_ranges_policy() {
            Policy::Allow => is_listed,
            Policy::Deny => !is_listed && self.bad_source_ranges.is_empty(),
            Policy::Unknown(_) => false,
        }
    }

    /// Returns the filter for the clients of one IP family, or `None` if all of them are admitted.
    #[must_use]
    pub fn source_filter(&self, family: Family) -> Option<SourceFilter> {
        let listed = self.source_ranges.as_ref()?.iter().copied().filter(|range| Family::of(range.addr()) == family);
        match self.source_ranges_policy() {
            Policy::Allow if listed.clone().any(|range| range.prefix_len() == 0) => None,
            Policy::Allow => Some(SourceFilter::allow(listed)),
            Policy::Deny if self.bad_source_ranges.is_empty() => {
                Some(SourceFilter::deny(listed)).filter(|filter| !filter.prefixes.is_empty())
            }
            Policy::Deny | Policy::Unknown(_) => Some(SourceFilter::allow([])),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    fn service(policy: &str, ranges: &[&str]) -> Service {
        let invalid = ranges.iter().filter(|text| text.parse::<IpNet>().is_err());
        Service {
            annotations: [(names::SOURCE_RANGES_POLICY_ANNOTATION.to_owned(), policy.to_owned())].into(),
            source_ranges: (!ranges.is_empty()).then(|| ranges.iter().filter_map(|text| text.parse().ok()).collect()),
            bad_source_ranges: invalid.map(ToString::to_string).collect(),
            ..Service::default()
        }
    }

    /// Whether [`Service::source_filter`] admits `client`. Asserts that [`Service::admits`] agrees.
    fn is_served(service: &Service, client: IpAddr) -> bool {
        let is_served = service.source_filter(Family::of(client)).is_none_or(|filter| filter.admits(&client.into()));
        assert_eq!(is_served, service.admits(client), "{client}");
        is_served
    }

    #[test]
    fn source_ranges_filter_clients_and_invalid_settings_fail_closed() {
        use SourceRangeError::{InvalidAllowed, InvalidDenied, UnknownPolicy};
        const LISTED: &str = "192.0.2.0/24";
        let clients = ["192.0.2.1", "198.51.100.1", "2001:db8::1"].map(|text| text.parse().unwrap());
        for (policy, ranges, served, error) in [
            ("", &[LISTED][..], [true, false, false], None),
            ("Allow", &[LISTED], [true, false, false], None),
            ("allow", &[LISTED, "x"], [true, false, false], Some(InvalidAllowed("x".into()))),
            ("deny", &[LISTED], [false, true, true], None),
            ("Deny", &["0.0.0.0/0"], [false, false, true], None),
            ("deny", &["::/0"], [true, true, false], None),
            ("deny", &[], [true; 3], None),
            ("deny", &[LISTED, "x"], [false; 3], Some(InvalidDenied("x".into()))),
            ("block", &[LISTED], [false; 3], Some(UnknownPolicy("block".into()))),
            ("block", &[], [true; 3], None),
        ] {
            let service = service(policy, ranges);
            assert_eq!(clients.map(|client| is_served(&service, client)), served, "{policy} {ranges:?}");
            assert_eq!(service.source_range_errors(), Vec::from_iter(error));
        }
    }

    proptest! {
        #[test]
        fn deny_list_excludes_exactly_its_ranges(
            is_v4: bool,
            ranges in prop::collection::vec((prop_oneof![Just(0), Just(u128::MAX), any::<u128>()], 0..=128_u8), 1..5),
        ) {
            let ip = |bits: u128| -> IpAddr {
                if is_v4 { Ipv4Addr::from(bits as u32).into() } else { Ipv6Addr::from(bits).into() }
            };
            let bits = |ip: IpAddr| match ip {
                IpAddr::V4(ip) => u128::from(ip.to_bits()),
                IpAddr::V6(ip) => ip.to_bits(),
            };
            let net = |(at, length): &(u128, u8)| IpNet::new(ip(*at), if is_v4 { length / 4 } else { *length }).unwrap();
            let denied: Vec<IpNet> = ranges.iter().map(net).collect();
            let service = Service { source_ranges: Some(denied.clone()), ..service("deny", &[]) };
            for edge in denied.iter().flat_map(|net| [net.network(), net.broadcast()]).map(bits) {
                for client in [edge.wrapping_sub(1), edge, edge.wrapping_add(1), !edge].map(ip) {
                    prop_assert_eq!(is_served(&service, client), !denied.iter().any(|net| net.contains(&client)));
                }
            }
        }
    }
}
