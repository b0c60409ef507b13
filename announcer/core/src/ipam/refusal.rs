//! Allocation failures: the reason and message for a Service's condition. Each message includes the fix.

use std::net::IpAddr;

use super::{
    freed::clock,
    sharing::{MAX_SERVICES, SharingConflict},
};
use crate::{
    state::{Family, ForwardingMode, Mac, ObjectName, admission::OverLimit},
    status::cut,
    status_reason::StatusReason,
};

/// Maximum number of object names to list in one message.
const MAX_NAMES: usize = 5;
/// Maximum length of a Kubernetes object name (RFC 1123).
const MAX_NAME_CHARS: usize = 253;

/// An allocation failure: the reason why all or part of a Service's request cannot be satisfied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    /// The reason to report in the Service's `IPAMRequestSatisfied` condition.
    pub(super) reason: StatusReason,
    pub(super) message: String,
    /// The Unix time, in seconds, at which a retry may succeed without any configuration change. `None` if no such time
    /// is known.
    pub(super) until: Option<i64>,
}

impl Refusal {
    fn new(reason: StatusReason, message: String) -> Self {
        Self { reason, message, until: None }
    }

    pub(super) fn no_pool() -> Self {
        Self::new(
            StatusReason::NoPool,
            "no LoadBalancerIPPool exists; create one with the addresses to allocate".to_owned(),
        )
    }

    pub(super) fn no_pool_selects() -> Self {
        Self::new(
            StatusReason::PoolSelectorMismatch,
            "no LoadBalancerIPPool selects this Service; change a pool's serviceSelector or this Service's labels"
                .to_owned(),
        )
    }

    pub(super) fn none_in(pools: &[&str], family: Family) -> Self {
        let holds = pools_with_verb(pools, "contains", "contain");
        Self::new(StatusReason::NoPool, format!("{holds} no {family} addresses; add an {family} range to spec.blocks"))
    }

    /// Reports that the pool has IPv6 suffixes, but no router has advertised a prefix yet.
    pub(super) fn no_prefix(pool: &str) -> Self {
        Self::new(
            StatusReason::NoRouterPrefix,
            format!(
                "pool {pool} needs an IPv6 prefix, but no node has received one in a Router Advertisement; check \
                 that the router advertises a prefix that spec.routerAdvertisements allows, or \
                 use full addresses in the pool"
            ),
        )
    }

    pub(super) fn only_on_request(pools: &[&str]) -> Self {
        Self::new(
            StatusReason::NoAutoAssign,
            format!(
                "{} autoAssign: false; request the pool with the announcer.dev/pool annotation, or an address \
                 with announcer.dev/ips",
                pools_with_verb(pools, "has", "have")
            ),
        )
    }

    pub(super) fn out_of_ips(pools: &[&str], family: Family) -> Self {
        let have = pools_with_verb(pools, "has", "have");
        Self::new(
            StatusReason::OutOfIPs,
            format!("{have} no free {family} addresses; add a range to spec.blocks, or delete an unused Service"),
        )
    }

    /// Reports that the Service already has the maximum number of addresses per IP family that the pool allows.
    pub(super) fn too_many(ip: IpAddr, pool: &str, max: usize) -> Self {
        let family = Family::of(ip);
        let message = format!(
            "cannot assign {ip}: pool {pool} allows at most {max} {family} address(es) per Service; raise \
             maxAddressesPerService, or request fewer addresses"
        );
        Self::new(StatusReason::TooManyAddresses, message)
    }

    /// Reports that another host on the LAN uses `ip`. The `AddressConflict` condition has the details.
    pub(super) fn in_use(ip: IpAddr) -> Self {
        Self::new(
            StatusReason::AddressInUse,
            format!(
                "cannot assign {ip}: another host on the LAN uses it; remove the address from that host, or \
                 request a different address. If a router answers for all addresses (proxy ARP), set \
                 --conflict-detection no"
            ),
        )
    }

    /// Reports that `ip` was released recently and is reserved for its previous Service until `until` (Unix seconds).
    pub(super) fn kept(ip: IpAddr, until: i64) -> Self {
        let message = format!(
            "{ip} was released recently and is reserved for its previous Service until {}; wait, or request a \
             different address",
            clock(until)
        );
        Self { until: Some(until), ..Self::new(StatusReason::AddressInCooldown, message) }
    }

    /// Reports that all free addresses of these pools were released recently and are still reserved for their previous
    /// Services.
    pub(super) fn all_kept(pools: &[&str], family: Family, until: i64) -> Self {
        let have = pools_with_verb(pools, "has", "have");
        let message = format!(
            "{have} no free {family} addresses; released addresses are reserved for their previous Services until at \
             least {}; wait, or add a range to spec.blocks",
            clock(until)
        );
        Self { until: Some(until), ..Self::new(StatusReason::AddressInCooldown, message) }
    }

    /// Reports that none of the matching pools can allocate new addresses. `pool` is the first of those pools, and
    /// `why` explains why it cannot allocate.
    pub(super) fn closed(reason: StatusReason, pool: &str, why: &str) -> Self {
        Self::new(reason, format!("pool {pool} cannot allocate new addresses: {why}"))
    }

    /// Reports that an annotation or field has an invalid value. Use [`Self::at`] to add the name and value of the
    /// annotation or field to the start of `message`.
    pub(super) fn malformed(message: &str) -> Self {
        Self::new(StatusReason::MalformedRequest, message.to_owned())
    }

    /// Reports that the Service is not admitted to the datapath.
    pub(super) fn over_limit(over: OverLimit) -> Self {
        Self::new(StatusReason::LimitExceeded, over.to_string())
    }

    /// Reports that the Service is in `mode`, for the reason `why`, although it requests the other mode.
    pub(super) fn mode_overridden(mode: ForwardingMode, why: &str) -> Self {
        let message = format!("has no effect, because {why}; the Service is in {mode} mode; remove the annotation");
        Self::new(StatusReason::ForwardingModeOverridden, message)
    }

    /// Reports that `ipMode: Proxy` depends on nftables rules, which Cilium's BPF host routing bypasses.
    pub(super) fn bpf_host_routing() -> Self {
        Self::new(
            StatusReason::BPFHostRouting,
            "is not supported with Cilium's BPF host routing, because pods would be unable to reach the Service; \
             falling back to ipMode VIP. Remove the annotation, or set bpf.hostLegacyRouting: true in Cilium"
                .to_owned(),
        )
    }

    /// Reports that the DHCP server has not leased an address to the Service yet.
    pub(super) fn awaits_dhcp(problem: Option<&str>) -> Self {
        let asked = "waiting for a DHCP lease";
        problem.map_or_else(
            || Self::new(StatusReason::WaitingForDHCP, asked.to_owned()),
            |why| Self::new(StatusReason::NoDHCPLease, why.to_owned()),
        )
    }

    /// Reports that the renewal of a DHCP lease failed. The Service keeps its address until the lease expires.
    pub(super) fn dhcp_problem(problem: &str) -> Self {
        Self::new(StatusReason::DHCPRenewalFailed, problem.to_owned())
    }

    /// Reports that the pool does not list the MAC address that the Service requests for its DHCP client.
    pub(super) fn mac_not_allowed(pool: &str) -> Self {
        Self::new(
            StatusReason::DHCPMACNotAllowed,
            format!("is not listed in spec.dhcp.allowedMACs of pool {pool}; add it there, or remove the annotation"),
        )
    }

    /// Reports that another Service's DHCP client has the MAC address that this Service requests.
    pub(super) fn mac_in_use(mac: Mac) -> Self {
        Self::malformed("is already used by another Service; choose a different MAC address")
            .at(crate::names::DHCP_MAC_ANNOTATION, &mac.to_string())
    }

    pub(super) fn one_by_dhcp() -> Self {
        Self::new(
            StatusReason::TooManyAddresses,
            "a Service can have only one DHCP address; request a single address, or request the others from a \
             static pool"
                .to_owned(),
        )
    }

    /// Reports that a DHCP server leased an address that is also in a static pool.
    pub(super) fn of_other_pool(ip: IpAddr, pool: &str) -> Self {
        Self::new(
            StatusReason::PoolConflict,
            format!(
                "the DHCP server leased {ip}, which is also in pool {pool}; change the pool or the server's range \
                 so that they do not overlap"
            ),
        )
    }

    pub(super) fn leased_to_another(ip: IpAddr) -> Self {
        Self::new(
            StatusReason::AlreadyAllocated,
            format!("{ip} is leased over DHCP to another Service; request a different address"),
        )
    }

    pub(super) fn no_dhcp_pool() -> Self {
        Self::new(
            StatusReason::NoPool,
            "this Service requests a DHCP address, but no DHCP pool is available to it; create a \
             LoadBalancerIPPool with spec.dhcp"
                .to_owned(),
        )
    }

    /// Reports that DHCPv6 is not supported. This applies to a Service that requests the address `::`, which means
    /// DHCPv6 in kube-vip.
    pub(super) fn dhcp(ip: IpAddr) -> Self {
        let family = Family::of(ip);
        Self::new(
            StatusReason::DHCPNotSupported,
            format!(
                "requests an {family} address over DHCP, which is not supported; remove this value to allocate from a \
                 pool, or request a specific address"
            ),
        )
    }

    /// Prefixes the message with the annotation or field name and its value, truncated to 48 characters.
    pub(super) fn at(self, source: &str, value: &str) -> Self {
        let short: String = value.chars().take(48).collect();
        Self { message: format!("{source}: {short:?} {}", self.message), ..self }
    }

    /// Reports that two annotations or fields of the Service request different addresses or pools.
    pub(super) fn disagreement([one, other]: [&str; 2], [ones, others]: &[String; 2]) -> Self {
        Self::new(
            StatusReason::ConflictingRequests,
            format!("{one} requests {ones}, but {other} requests {others}; remove one of them, or make them match"),
        )
    }

    /// Reports that none of the pools that the Service requests exists.
    pub(super) fn no_such_pool(named: &[&str]) -> Self {
        Self::new(
            StatusReason::PoolNotFound,
            format!(
                "the requested LoadBalancerIPPool {} does not exist; create it, or request a different pool",
                list(named)
            ),
        )
    }

    /// Reports that the requested address is not in any of the requested pools.
    pub(super) fn not_of_named_pool(ip: IpAddr, pool: &str, named: &[&str]) -> Self {
        Self::new(
            StatusReason::OutsideNamedPool,
            format!(
                "{ip} is in pool {pool}, but this Service requests pool {}; request an address from that pool, or \
                 request pool {pool}",
                list(named)
            ),
        )
    }

    /// Reports that the selectors of the requested pools do not match the Service.
    pub(super) fn named_not_selecting(named: &[&str]) -> Self {
        Self::new(
            StatusReason::PoolSelectorMismatch,
            format!(
                "requested {} this Service; change the pool's serviceSelector or this Service's labels",
                pools_with_verb(named, "does not select", "do not select")
            ),
        )
    }

    /// Reports that the Service requests an address of a family that is not in its `spec.ipFamilies`.
    pub(super) fn other_family(ip: IpAddr) -> Self {
        let family = Family::of(ip);
        Self::new(
            StatusReason::FamilyMismatch,
            format!(
                "{ip} is an {family} address, but spec.ipFamilies does not include {family}; add {family} to that \
                 field, or request an address of the other family"
            ),
        )
    }

    /// Reports that the Service is `RequireDualStack`, but requests no address in `family`.
    pub(super) fn not_requested(family: Family) -> Self {
        Self::new(
            StatusReason::FamilyMismatch,
            format!(
                "spec.ipFamilyPolicy is RequireDualStack, but no {family} address is requested; add one to the \
                 request"
            ),
        )
    }

    pub(super) fn forbidden(ip: IpAddr, holder: &str) -> Self {
        Self::new(
            StatusReason::ForbiddenAddress,
            format!("{ip} is {holder} and cannot be assigned to a Service; request a different address"),
        )
    }

    pub(super) fn outside_pools(ip: IpAddr) -> Self {
        Self::new(
            StatusReason::OutsidePools,
            format!(
                "{ip} is not in any LoadBalancerIPPool; request an address from a pool, or add this address to a \
                 pool's spec.blocks"
            ),
        )
    }

    pub(super) fn not_selected(ip: IpAddr, pool: &str) -> Self {
        Self::new(
            StatusReason::PoolSelectorMismatch,
            format!(
                "{ip} is in pool {pool}, which does not select this Service; request a different address, or \
                 change the pool's serviceSelector or this Service's labels"
            ),
        )
    }

    pub(super) fn closed_for(ip: IpAddr, reason: StatusReason, pool: &str, why: &str) -> Self {
        Self::new(reason, format!("{ip} is in pool {pool}, which cannot allocate new addresses: {why}"))
    }

    pub(super) fn excluded_by_pool(ip: IpAddr, pool: &str) -> Self {
        Self::new(
            StatusReason::ReservedAddress,
            format!(
                "{ip} is excluded by pool {pool} (allowFirstLastIPs: No or avoidBuggyIPs: true); request a \
                 different address"
            ),
        )
    }

    /// Reports that the Service `by` already uses `ip` and cannot share it with the requesting Service, `own`. The
    /// message does not reveal names from other namespaces.
    pub(super) fn taken(ip: IpAddr, by: &ObjectName, own: &ObjectName, conflict: &SharingConflict) -> Self {
        let name = |service: &ObjectName| {
            let is_known = service.namespace == own.namespace;
            if is_known { format!("Service {service}") } else { "a Service in another namespace".to_owned() }
        };
        let by = name(by);
        match conflict {
            SharingConflict::NotShared => Self::new(
                StatusReason::AlreadyAllocated,
                format!(
                    "{ip} is in use by {by}; request a different address, release this one from that Service, or \
                     give both Services the same announcer.dev/sharing-key"
                ),
            ),
            SharingConflict::NotServed => Self::new(
                StatusReason::AlreadyAllocated,
                format!(
                    "{ip} is in the status of {by}, which announcer does not manage; request a different address, \
                     or release this one from that Service"
                ),
            ),
            SharingConflict::Namespace(unwilling) => Self::new(
                StatusReason::SharingNotPermitted,
                format!(
                    "{ip} is in use by {by}; to share it across namespaces, add the other Service's namespace to the \
                     announcer.dev/sharing-cross-namespace annotation on {}",
                    name(unwilling)
                ),
            ),
            SharingConflict::Port(port, protocol) => Self::new(
                StatusReason::PortInUse,
                format!(
                    "{ip} port {port}/{protocol} is in use by {by}; use a different port or request a different \
                     address"
                ),
            ),
            SharingConflict::TooMany => Self::new(
                StatusReason::SharingLimitReached,
                format!(
                    "{ip} is already shared by the maximum of {MAX_SERVICES} Services; request a different address"
                ),
            ),
        }
    }

    /// Merges failures into one, with the first failure's reason and all messages. Returns `None` if `refusals` is
    /// empty.
    pub(super) fn all(refusals: &[Self]) -> Option<Self> {
        let first = refusals.first()?;
        let messages: Vec<&str> = refusals.iter().map(|refusal| refusal.message.as_str()).collect();
        Some(Self::new(first.reason, cut(messages.join("; "))))
    }
}

/// Joins names for a message, truncating the list and any overlong name.
pub(super) fn list(names: &[&str]) -> String {
    let short = |name: &&str| name.chars().take(MAX_NAME_CHARS).collect::<String>();
    let shown = names.iter().take(MAX_NAMES).map(short).collect::<Vec<_>>().join(", ");
    if names.len() > MAX_NAMES { format!("{shown} and {} more", names.len() - MAX_NAMES) } else { shown }
}

/// Formats pool names with a matching verb: "pool a has", "pools a, b have".
fn pools_with_verb(pools: &[&str], singular: &str, plural: &str) -> String {
    match pools {
        [pool] => format!("pool {pool} {singular}"),
        _ => format!("pools {} {plural}", list(pools)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_messages_and_lists_are_truncated() {
        let cut_one = cut("ü".repeat(600));
        assert!(cut_one.len() <= 1024 && cut_one.ends_with('…'));
        assert_eq!(cut("a\u{1b}[2J\nb".to_owned()), "a\u{fffd}[2J\u{fffd}b");
        assert_eq!(list(&["a", "b", "c", "d", "e", "f", "g"]), "a, b, c, d, e and 2 more");
    }

    #[test]
    fn merged_allocation_failures_keep_first_reason_and_all_messages() {
        let ip = "10.0.0.1".parse().unwrap();
        let all = Refusal::all(&[Refusal::outside_pools(ip), Refusal::no_pool()]).unwrap();
        assert_eq!(all.reason, StatusReason::OutsidePools);
        assert!(all.message.contains("10.0.0.1") && all.message.contains("LoadBalancerIPPool"));
        assert_eq!(Refusal::all(&[]), None);
    }
}
