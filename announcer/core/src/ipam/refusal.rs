//! Why a Service does not get an address: the reason and message of its condition. The message says what to do.

use std::net::IpAddr;

use super::{
    freed::clock,
    sharing::{MAX_SERVICES, SharingConflict},
};
use crate::{
    state::{Family, ObjectName},
    status_reason::StatusReason,
};

/// A message lists at most this many names.
const MAX_NAMES: usize = 5;
/// The longest name of a Kubernetes object (RFC 1123).
const MAX_NAME_CHARS: usize = 253;

/// Why a request, or a part of it, is not satisfied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    /// The condition's reason.
    pub(super) reason: StatusReason,
    pub(super) message: String,
    /// When it may end by itself, in Unix seconds.
    pub(super) until: Option<i64>,
}

impl Refusal {
    fn new(reason: StatusReason, message: String) -> Self {
        Self { reason, message, until: None }
    }

    pub(super) fn no_pool() -> Self {
        Self::new(
            StatusReason::NoPool,
            "there is no LoadBalancerIPPool: create one whose blocks hold the addresses to give".to_owned(),
        )
    }

    pub(super) fn no_pool_selects() -> Self {
        Self::new(
            StatusReason::PoolSelectorMismatch,
            "no LoadBalancerIPPool selects this Service: change a pool's serviceSelector or this Service's labels"
                .to_owned(),
        )
    }

    pub(super) fn none_in(pools: &[&str], family: Family) -> Self {
        let holds = pools_with_verb(pools, "holds", "hold");
        Self::new(StatusReason::NoPool, format!("{holds} no {family} address: add a block with {family} addresses"))
    }

    /// The pool's IPv6 blocks are suffixes.
    pub(super) fn no_prefix(pool: &str) -> Self {
        Self::new(
            StatusReason::NoAdvertisedPrefix,
            format!(
                "pool {pool} has suffixes for the IPv6 prefix that the LAN's router advertises, and no node has heard one yet: \
                 check the router's advertisements, or give the pool whole addresses"
            ),
        )
    }

    pub(super) fn only_on_request(pools: &[&str]) -> Self {
        Self::new(
            StatusReason::NoAutoAssign,
            format!(
                "{} addresses on request only (autoAssign: false): name the pool in annotation announcer.dev/pool, or \
                 an address in announcer.dev/ips",
                pools_with_verb(pools, "gives", "give")
            ),
        )
    }

    pub(super) fn out_of_ips(pools: &[&str], family: Family) -> Self {
        let have = pools_with_verb(pools, "has", "have");
        Self::new(
            StatusReason::OutOfIPs,
            format!("{have} no free {family} address: add a block, or delete a Service that has one"),
        )
    }

    /// The Service has as many addresses of the family as the pool allows.
    pub(super) fn too_many(ip: IpAddr, pool: &str, max: usize) -> Self {
        let family = Family::of(ip);
        let message = format!(
            "{ip} would be one too many, as a Service gets {max} {family} of pool {pool}: raise its maxAddressesPerService, or \
             ask for fewer"
        );
        Self::new(StatusReason::TooManyAddresses, message)
    }

    /// Another host on the LAN has `ip`. Condition AddressConflict has the details.
    pub(super) fn in_use(ip: IpAddr) -> Self {
        Self::new(
            StatusReason::AddressInUse,
            format!(
                "{ip} is not given, as another host on the LAN has it: free it there, or ask for another; where a router answers \
                 for every address, set --conflict-detection no"
            ),
        )
    }

    /// The Service that had `ip` may come back.
    pub(super) fn kept(ip: IpAddr, until: i64) -> Self {
        let message =
            format!("{ip} is kept until {} for a Service that had it: wait, or ask for another", clock(until));
        Self { until: Some(until), ..Self::new(StatusReason::AddressKept, message) }
    }

    /// So are all addresses of these pools that are free.
    pub(super) fn all_kept(pools: &[&str], family: Family, until: i64) -> Self {
        let have = pools_with_verb(pools, "has", "have");
        let message = format!(
            "{have} no free {family} address but those kept for Services that had them, the first until {}: wait, or add a \
             block",
            clock(until)
        );
        Self { until: Some(until), ..Self::new(StatusReason::AddressKept, message) }
    }

    /// All suitable pools are closed. `why` is the message of the first one.
    pub(super) fn closed(reason: StatusReason, pool: &str, why: &str) -> Self {
        Self::new(reason, format!("pool {pool} gives no new address: {why}"))
    }

    /// An annotation or field has an invalid value. [`Self::at`] puts the value in front of `message`.
    pub(super) fn malformed(message: &str) -> Self {
        Self::new(StatusReason::MalformedRequest, message.to_owned())
    }

    /// The DHCP server has not given an address yet.
    pub(super) fn awaits_dhcp(problem: Option<&str>) -> Self {
        let asked = "the DHCP server is asked for an address";
        problem.map_or_else(
            || Self::new(StatusReason::AwaitsDHCP, asked.to_owned()),
            |why| Self::new(StatusReason::NoDHCPLease, why.to_owned()),
        )
    }

    /// The Service keeps its address until the lease ends.
    pub(super) fn dhcp_problem(problem: &str) -> Self {
        Self::new(StatusReason::DHCPLeaseEnds, problem.to_owned())
    }

    pub(super) fn one_by_dhcp() -> Self {
        Self::new(
            StatusReason::TooManyAddresses,
            "a Service gets one address from a DHCP server: ask for one, or for others of a pool with blocks"
                .to_owned(),
        )
    }

    /// A DHCP server gave an address that a pool's blocks hold.
    pub(super) fn of_other_pool(ip: IpAddr, pool: &str) -> Self {
        Self::new(
            StatusReason::PoolConflict,
            format!("the DHCP server gave {ip}, which pool {pool} has as well: take the range out of one of them"),
        )
    }

    pub(super) fn leased_to_another(ip: IpAddr) -> Self {
        Self::new(
            StatusReason::AlreadyAllocated,
            format!("the DHCP server has given {ip} to another Service: ask for another"),
        )
    }

    pub(super) fn no_dhcp_pool() -> Self {
        Self::new(
            StatusReason::NoPool,
            "this Service asks for an address by DHCP, and no LoadBalancerIPPool for it has one: create a pool with spec.dhcp"
                .to_owned(),
        )
    }

    /// The Service asks for any IPv6 address by DHCP, as kube-vip supports it.
    pub(super) fn dhcp(ip: IpAddr) -> Self {
        let family = Family::of(ip);
        Self::new(
            StatusReason::DHCPNotSupported,
            format!(
                "asks for an {family} address by DHCP, which announcer does not support: remove it to get any address \
                 of a pool, or ask for a certain one"
            ),
        )
    }

    /// Puts the annotation or field, and the beginning of its value, in front of the message.
    pub(super) fn at(self, source: &str, value: &str) -> Self {
        let short: String = value.chars().take(48).collect();
        Self { message: format!("{source}: {short:?} {}", self.message), ..self }
    }

    /// Two sources ask for different things.
    pub(super) fn disagreement([one, other]: [&str; 2], [ones, others]: &[String; 2]) -> Self {
        Self::new(
            StatusReason::RequestsDisagree,
            format!(
                "{one} asks for {ones}, and {other} for {others}: remove one of them, or have both ask for the same"
            ),
        )
    }

    /// None of the pools that the Service names exists.
    pub(super) fn no_such_pool(named: &[&str]) -> Self {
        Self::new(
            StatusReason::PoolNotFound,
            format!(
                "there is no LoadBalancerIPPool {}, which this Service names: create it, or name another",
                list(named)
            ),
        )
    }

    /// The Service asks for an address that is in none of the pools that it names.
    pub(super) fn not_of_named_pool(ip: IpAddr, pool: &str, named: &[&str]) -> Self {
        Self::new(
            StatusReason::OutsideNamedPool,
            format!(
                "{ip} is in pool {pool}, but this Service names pool {}: ask for an address of that, or name pool \
                 {pool}",
                list(named)
            ),
        )
    }

    /// The pools that the Service names do not select it.
    pub(super) fn named_not_selecting(named: &[&str]) -> Self {
        Self::new(
            StatusReason::PoolSelectorMismatch,
            format!(
                "{} this Service, which names it: change the pool's serviceSelector or this Service's labels",
                pools_with_verb(named, "does not select", "do not select")
            ),
        )
    }

    /// The Service asks for an address of a family that it does not use.
    pub(super) fn other_family(ip: IpAddr) -> Self {
        let family = Family::of(ip);
        Self::new(
            StatusReason::FamilyMismatch,
            format!(
                "{ip} is {family}, which this Service does not use: add {family} to spec.ipFamilies, or ask for an \
                 address of the other family"
            ),
        )
    }

    /// The Service requires both families and asks for addresses of one.
    pub(super) fn not_requested(family: Family) -> Self {
        Self::new(
            StatusReason::FamilyMismatch,
            format!(
                "this Service requires both families (spec.ipFamilyPolicy) but asks for no {family} address: ask for \
                 one as well"
            ),
        )
    }

    pub(super) fn forbidden(ip: IpAddr, holder: &str) -> Self {
        Self::new(
            StatusReason::ForbiddenAddress,
            format!("{ip} is {holder} and is never given to a Service: ask for another"),
        )
    }

    pub(super) fn outside_pools(ip: IpAddr) -> Self {
        Self::new(
            StatusReason::OutsidePools,
            format!("{ip} is in no LoadBalancerIPPool: ask for an address of a pool, or add a block that holds it"),
        )
    }

    pub(super) fn not_selected(ip: IpAddr, pool: &str) -> Self {
        Self::new(
            StatusReason::PoolSelectorMismatch,
            format!(
                "{ip} is in pool {pool}, which does not select this Service: ask for another address, or change the \
                 pool's serviceSelector or this Service's labels"
            ),
        )
    }

    pub(super) fn closed_for(ip: IpAddr, reason: StatusReason, pool: &str, why: &str) -> Self {
        Self::new(reason, format!("{ip} is in pool {pool}, which gives no new address: {why}"))
    }

    pub(super) fn excluded_by_pool(ip: IpAddr, pool: &str) -> Self {
        Self::new(
            StatusReason::ReservedAddress,
            format!(
                "{ip} is set aside by pool {pool} (allowFirstLastIPs: No or avoidBuggyIPs: true): ask for another \
                 address"
            ),
        )
    }

    /// Service `by` has `ip` and cannot share it with Service `own`, whose owner may not know the names in other namespaces.
    pub(super) fn taken(ip: IpAddr, by: &ObjectName, own: &ObjectName, conflict: &SharingConflict) -> Self {
        let name = |service: &ObjectName| {
            let is_known = service.namespace == own.namespace;
            if is_known { format!("Service {service}") } else { "a Service of another namespace".to_owned() }
        };
        let by = name(by);
        match conflict {
            SharingConflict::NotShared => Self::new(
                StatusReason::AlreadyAllocated,
                format!(
                    "{ip} is in use by {by}: ask for another, free it there, or give both the same \
                     announcer.dev/sharing-key"
                ),
            ),
            SharingConflict::NotServed => Self::new(
                StatusReason::AlreadyAllocated,
                format!(
                    "{ip} is in the status of {by}, which announcer does not serve: request another IP, or free it there"
                ),
            ),
            SharingConflict::Namespace(unwilling) => Self::new(
                StatusReason::SharingNotPermitted,
                format!(
                    "{ip} is in use by {by}: for both to have it, announcer.dev/sharing-cross-namespace of {} must name the \
                     other's namespace",
                    name(unwilling)
                ),
            ),
            SharingConflict::Port(port, protocol) => Self::new(
                StatusReason::PortInUse,
                format!("{ip} port {port}/{protocol} is in use by {by}: use another port or ask for another address"),
            ),
            SharingConflict::TooMany => Self::new(
                StatusReason::TooManyShare,
                format!(
                    "{ip} is in use by {MAX_SERVICES} Services, the most that can share an address: ask for another"
                ),
            ),
        }
    }

    /// Joins refusals for the Service's condition: the first one's reason, and all messages. None: there are none.
    pub(super) fn all(refusals: &[Self]) -> Option<Self> {
        let first = refusals.first()?;
        let messages: Vec<&str> = refusals.iter().map(|refusal| refusal.message.as_str()).collect();
        Some(Self::new(first.reason, cut(messages.join("; "))))
    }
}

/// Joins names for a message. Leaves out all but the first few, and the end of what is longer than a name can be.
pub(super) fn list(names: &[&str]) -> String {
    let short = |name: &&str| name.chars().take(MAX_NAME_CHARS).collect::<String>();
    let shown = names.iter().take(MAX_NAMES).map(short).collect::<Vec<_>>().join(", ");
    if names.len() > MAX_NAMES { format!("{shown} and {} more", names.len() - MAX_NAMES) } else { shown }
}

/// "pool a has", "pools a, b have".
fn pools_with_verb(pools: &[&str], singular: &str, plural: &str) -> String {
    match pools {
        [pool] => format!("pool {pool} {singular}"),
        _ => format!("pools {} {plural}", list(pools)),
    }
}

/// Makes a message fit for an Event and for a terminal: at most 1024 bytes, an Event's limit, and no control characters, which an
/// annotation may have.
pub(super) fn cut(mut message: String) -> String {
    const MAX_BYTES: usize = 1024;
    if message.contains(char::is_control) {
        message = message.replace(char::is_control, "\u{fffd}");
    }
    if message.len() > MAX_BYTES {
        let mut end = MAX_BYTES - '…'.len_utf8();
        while !message.is_char_boundary(end) {
            end -= 1;
        }
        message.truncate(end);
        message.push('…');
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_messages_and_long_lists_are_cut() {
        let cut_one = cut("ü".repeat(600));
        assert!(cut_one.len() <= 1024 && cut_one.ends_with('…'));
        assert_eq!(cut("a\u{1b}[2J\nb".to_owned()), "a\u{fffd}[2J\u{fffd}b");
        assert_eq!(list(&["a", "b", "c", "d", "e", "f", "g"]), "a, b, c, d, e and 2 more");
    }

    #[test]
    fn several_refusals_are_one_with_the_first_reason_and_all_messages() {
        let ip = "10.0.0.1".parse().unwrap();
        let all = Refusal::all(&[Refusal::outside_pools(ip), Refusal::no_pool()]).unwrap();
        assert_eq!(all.reason, StatusReason::OutsidePools);
        assert!(all.message.contains("10.0.0.1 is in no") && all.message.contains("there is no LoadBalancerIPPool"));
        assert_eq!(Refusal::all(&[]), None);
    }
}
