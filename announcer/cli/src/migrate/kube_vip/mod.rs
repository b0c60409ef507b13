//! Converts kube-vip's configuration: the cloud provider's ConfigMap and the Service annotations.

mod changes;
mod egress;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::{
    ipam::ranges::{Overlay, Ranges, number},
    state::{ClusterState, Family, NamedService},
};
use announcer_kube::crd::{
    L2AnnouncementPolicy, L2AnnouncementPolicySpec, LabelSelector, LabelSelectorOperator, LoadBalancerIPPool,
    LoadBalancerIPPoolSpec,
};
use ipnet::IpNet;
use serde_json::Value;

pub(super) use self::{
    changes::{check, stop_allocator, stop_announcing},
    egress::convert_egress,
};
use super::{
    Migration, Note, ObjectQuery, ServiceEdit, abbreviated_list, default_pool,
    in_use::blocks,
    of_kind,
    selectors::{in_namespaces, unless_all},
    workloads,
};

pub(super) const QUERIES: [ObjectQuery; 4] = [
    ObjectQuery { group: "", kind: "ConfigMap", fields: "metadata.namespace=kube-system,metadata.name=kubevip" },
    ObjectQuery { group: "", kind: "Pod", fields: "metadata.namespace=kube-system" },
    workloads::DEPLOYMENTS,
    workloads::DAEMON_SETS,
];

const GLOBAL: &str = "global";
const REQUESTED_IPS: &str = "kube-vip.io/loadbalancerIPs";

/// The set of namespaces to which a kube-vip setting applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    AllBut(BTreeSet<String>),
    Only(BTreeSet<String>),
}

impl Scope {
    fn namespace(namespace: &str) -> Self {
        Self::Only([namespace.to_owned()].into())
    }

    fn union(&self, other: &Self) -> Self {
        match (self, other) {
            (Self::Only(a), Self::Only(b)) => Self::Only(a | b),
            (Self::AllBut(a), Self::AllBut(b)) => Self::AllBut(a & b),
            (Self::AllBut(all), Self::Only(some)) | (Self::Only(some), Self::AllBut(all)) => Self::AllBut(all - some),
        }
    }

    fn selector(&self) -> Option<LabelSelector> {
        let (operator, namespaces) = match self {
            Self::AllBut(none) if none.is_empty() => return None,
            Self::AllBut(some) => (LabelSelectorOperator::NotIn, some),
            Self::Only(some) => (LabelSelectorOperator::In, some),
        };
        unless_all(in_namespaces(LabelSelector::default(), operator, namespaces.iter().cloned().collect()))
    }

    /// Returns the name of the pool or policy generated for this scope.
    fn name(&self) -> String {
        let suffix = match self {
            Self::AllBut(_) => GLOBAL.to_owned(),
            Self::Only(some) => some.iter().take(3).cloned().collect::<Vec<_>>().join("-"),
        };
        format!("kube-vip-{suffix}")
    }
}

/// One `cidr-*` or `range-*` key of kube-vip's ConfigMap: its address ranges, and the namespaces whose Services use
/// them.
struct Source {
    scope: Scope,
    ranges: [Ranges; 2],
}

pub(super) fn convert(objects: &[Value], state: &ClusterState) -> Migration {
    let mut migration = Migration::default();
    let has_ranges = |object: &&Value| {
        let keys = object["data"].as_object().into_iter().flat_map(serde_json::Map::keys);
        keys.into_iter().any(|key| key.starts_with("cidr-") || key.starts_with("range-"))
    };
    let config = of_kind(objects, "ConfigMap").find(has_ranges);
    let data: BTreeMap<String, String> =
        config.and_then(|config| serde_json::from_value(config["data"].clone()).ok()).unwrap_or_default();
    match config {
        Some(config) => {
            let sources = sources(config, &data, &mut migration.notes);
            migration.pools = pools(&sources, state);
            migration.notes.extend(unsupported_settings(config, &data));
        }
        None => migration.notes.push(Note::new(
            "ConfigMap kube-system/kubevip",
            "not found, so the pools contain only the IPs that Services already have. If kube-vip-cloud-provider \
             uses another ConfigMap, pass it with --file, along with the output of `kubectl get services -A -o \
             yaml`",
        )),
    }
    migration.policies = policies(&data);
    let served = state.objects.named_services().filter(|named| named.service.load_balancer);
    migration.edits = served.filter_map(fix_dhcp_address).collect();
    if !migration.edits.is_empty() {
        let names = migration.edits.iter().map(|edit| edit.service.to_string()).collect();
        let text = "these Services have IPs from DHCP, and announcer does not take over their leases. The migration \
             steps make the current IPs static. Reserve these IPs on the DHCP server so that they are not assigned \
             to other hosts";
        migration.notes.push(Note::new(abbreviated_list("Service", names), text));
    }
    migration
}

/// Parses the address range keys in kube-vip's ConfigMap.
///
/// Each namespace uses the first of these keys that exists: `cidr-<namespace>`, `cidr-global`, `range-<namespace>`,
/// `range-global`.
fn sources(config: &Value, data: &BTreeMap<String, String>, notes: &mut Vec<Note>) -> Vec<Source> {
    let of = |kind: &str| -> BTreeSet<String> {
        let names = data.keys().filter_map(|key| key.strip_prefix(kind)).filter(|name| *name != GLOBAL);
        names.map(str::to_owned).collect()
    };
    let (cidrs, ranges) = (of("cidr-"), of("range-"));
    let has_global_cidr = data.contains_key("cidr-global");
    let skip_ends = data.get("skip-end-ips-in-cidr").is_some_and(|value| value == "true");
    let mut sources = Vec::new();
    for (key, value) in data {
        let (kind, name) = key.split_once('-').unwrap_or_default();
        let scope = match (kind, name) {
            ("cidr", GLOBAL) => Scope::AllBut(cidrs.clone()),
            ("range", GLOBAL) => Scope::AllBut(&cidrs | &ranges),
            ("cidr" | "range", name) => Scope::namespace(name),
            _ => continue,
        };
        if kind == "range" && (has_global_cidr || cidrs.contains(name)) {
            notes.push(Note::on(config, format!("{key} is skipped because a cidr key takes precedence")));
            continue;
        }
        let mut ranges = [vec![], vec![]];
        for part in value.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            match range(part, skip_ends) {
                Some((first, _)) if first.is_unspecified() => notes.push(Note::on(
                    config,
                    format!(
                        "{key} uses DHCP; to assign DHCP addresses to new Services, create a pool with `dhcp: {{}}`"
                    ),
                )),
                Some((first, last)) => ranges[usize::from(first.is_ipv6())].push((number(first), number(last))),
                None => notes
                    .push(Note::on(config, format!("{key}: skipped {part:?}, which is neither a CIDR nor a range"))),
            }
        }
        sources.push(Source { scope, ranges: ranges.map(|ranges| ranges.into_iter().collect()) });
    }
    sources
}

/// Parses `10.0.0.0/24` or `10.0.0.1-10.0.0.9`. `skip_ends` excludes the network and broadcast addresses.
fn range(text: &str, skip_ends: bool) -> Option<(IpAddr, IpAddr)> {
    if let Some((first, last)) = text.split_once('-') {
        let (first, last): (IpAddr, IpAddr) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
        return (first.is_ipv4() == last.is_ipv4() && first <= last).then_some((first, last));
    }
    let net: IpNet = text.parse().ok()?;
    match net {
        // Like the cloud provider, this never applies to IPv6, nor to networks that would then be empty.
        IpNet::V4(net) if skip_ends && net.prefix_len() < 31 => {
            let inner = |ip: std::net::Ipv4Addr, by: i64| {
                u32::try_from(i64::from(ip.to_bits()) + by).map(std::net::Ipv4Addr::from_bits)
            };
            Some((inner(net.network(), 1).ok()?.into(), inner(net.broadcast(), -1).ok()?.into()))
        }
        net => Some((net.network(), net.broadcast())),
    }
}

/// Converts the address ranges in kube-vip's ConfigMap to pools.
///
/// kube-vip's ranges can overlap but pools cannot, so the ranges are split into disjoint parts. Each part is added to a
/// pool that selects all namespaces that are allowed to use that part. If a Service already has an IP from a range, the
/// pool with that IP also selects the Service's namespace.
fn pools(sources: &[Source], state: &ClusterState) -> Vec<LoadBalancerIPPool> {
    let mut by_scope = BTreeMap::<Scope, Vec<_>>::new();
    for (i, family) in [Family::V4, Family::V6].into_iter().enumerate() {
        let holders =
            state.objects.services.iter().filter(|(_, service)| service.load_balancer).flat_map(|(name, service)| {
                let addresses = service.ingress_ips().filter(|ip| Family::of(*ip) == family);
                addresses.map(|ip| {
                    (Scope::namespace(&name.namespace), [(number(ip), number(ip))].into_iter().collect::<Ranges>())
                })
            });
        let sets: Vec<(Scope, Ranges)> =
            sources.iter().map(|source| (source.scope.clone(), source.ranges[i].clone())).chain(holders).collect();
        let mut pieces = BTreeMap::<Scope, Vec<(u128, u128)>>::new();
        for (first, last, of) in Overlay::new(sets.iter().map(|(_, ranges)| ranges)).pieces() {
            // Addresses in no source go to the pool of `in_use`.
            if !of.iter().any(|set| *set < sources.len()) {
                continue;
            }
            let scopes = of.iter().map(|set| sets[*set].0.clone());
            if let Some(scope) = scopes.reduce(|all, one| all.union(&one)) {
                pieces.entry(scope).or_default().push((first, last));
            }
        }
        for (scope, pieces) in pieces {
            by_scope.entry(scope).or_default().extend(blocks(family, &pieces.into_iter().collect()));
        }
    }
    let mut names = BTreeSet::new();
    let pool = |(scope, blocks): (Scope, Vec<_>)| {
        let spec = LoadBalancerIPPoolSpec { blocks, service_selector: scope.selector(), ..default_pool() };
        LoadBalancerIPPool::new(&unique(scope.name(), &mut names), spec)
    };
    by_scope.into_iter().map(pool).collect()
}

fn unique(name: String, taken: &mut BTreeSet<String>) -> String {
    let mut free = name.clone();
    let mut n = 2;
    while !taken.insert(free.clone()) {
        free = format!("{name}-{n}");
        n += 1;
    }
    free
}

/// Builds policies that announce every Service, as kube-vip does. Namespaces with their own interface get a separate
/// policy.
fn policies(data: &BTreeMap<String, String>) -> Vec<L2AnnouncementPolicy> {
    let mut links = BTreeMap::<&str, BTreeSet<String>>::new();
    for (key, link) in data {
        if let Some(namespace) = key.strip_prefix("interface-").filter(|name| *name != GLOBAL) {
            links.entry(link).or_default().insert(namespace.to_owned());
        }
    }
    let special: BTreeSet<String> = links.values().flatten().cloned().collect();
    let policy = |name: &str, scope: &Scope, link: Option<&str>| {
        let spec = L2AnnouncementPolicySpec {
            service_selector: scope.selector(),
            interfaces: link.map(regex::escape).into_iter().collect(),
            load_balancer_ips: true,
            ..L2AnnouncementPolicySpec::default()
        };
        L2AnnouncementPolicy::new(name, spec)
    };
    let others = policy("kube-vip", &Scope::AllBut(special), data.get("interface-global").map(String::as_str));
    let special = links.into_iter().map(|(link, namespaces)| {
        let scope = Scope::Only(namespaces);
        policy(&scope.name(), &scope, Some(link))
    });
    std::iter::once(others).chain(special).collect()
}

fn unsupported_settings(config: &Value, data: &BTreeMap<String, String>) -> Vec<Note> {
    let mut notes = Vec::new();
    if data.get("search-order").is_some_and(|order| order == "desc") {
        notes.push(Note::on(config, "search-order is not supported: announcer always assigns the lowest free IP"));
    }
    if data.iter().any(|(key, value)| key.starts_with("allow-share-") && value == "true") {
        let text = "allow-share is not supported: Services share an IP only if they have the same \
             announcer.dev/sharing-key annotation. The migration steps add this annotation to Services that \
             already share an IP";
        notes.push(Note::on(config, text));
    }
    notes
}

/// For a Service whose IP was assigned by DHCP, returns an edit that requests the same IP statically. Returns `None`
/// for other Services.
fn fix_dhcp_address(NamedService { name, service }: NamedService<'_>) -> Option<ServiceEdit> {
    let is_any_address =
        |text: &String| text.split(',').any(|part| part.trim().parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()));
    let by_annotation = service.annotations.get(REQUESTED_IPS).is_some_and(is_any_address);
    let by_field = service.load_balancer_ip.as_ref().is_some_and(is_any_address);
    let addresses: Vec<IpAddr> = service.ingress_ips().collect();
    let first = addresses.first().copied().filter(|_| by_annotation || by_field)?;
    let requested: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    Some(ServiceEdit {
        service: name.clone(),
        annotations: [(REQUESTED_IPS.to_owned(), requested.join(","))].into(),
        load_balancer_ip: by_field.then_some(first),
    })
}

#[cfg(test)]
mod tests;
