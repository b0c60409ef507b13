//! Reconciles the nftables tables.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use announcer_node::driver::{NatPlan, WholeIpNat};
use tracing::info;

use super::{
    Error,
    aggregates::AggregatesTable,
    conntrack::{self, UdpFlows},
    nftables,
    rules::{self, Installed},
    services,
    source_ranges::FilterChains,
    whole_ip,
};
use crate::datapath::monotonic;

/// Interval between checks for whether announcer's nftables chain was flushed and must be restored. If nothing has
/// changed, a check reads only the ruleset generation ID.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before retrying after a failure. It is long because the usual cause is missing kernel support.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Paths of the procfs files that list the legacy iptables and ip6tables tables of this network namespace. Only root
/// can read them.
const LEGACY_TABLES: [&str; 2] = ["/proc/self/net/ip_tables_names", "/proc/self/net/ip6_tables_names"];

/// Identifies a version of the node's ruleset, to detect changes between checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RulesetVersion {
    generation: Option<u32>,
    has_legacy_nat: bool,
}

#[derive(Debug, Default)]
pub(super) struct Reconciler {
    checked_version: Option<RulesetVersion>,
    /// The input of the last successful reconciliation of the nftables chain.
    checked: Arc<NatPlan>,
    /// The contents of the sets for port ranges and egress, or `None` if they are unknown.
    whole_ip: Option<WholeIpNat>,
    /// The ruleset generation in which these sets were written. Any later transaction may have changed them, for
    /// example by restoring a saved ruleset.
    whole_ip_generation: Option<u32>,
    services: ServicesTable,
    udp_flows: UdpFlows,
    aggregates: AggregatesTable,
}

/// The last known state of the nftables table that translates VIPs for packets that bypass the datapath.
#[derive(Debug, Default)]
enum ServicesTable {
    /// The state has not been determined. A table from a previous agent process may exist.
    #[default]
    Unknown,
    Absent,
    Installed {
        chains: FilterChains,
        served: Arc<NatPlan>,
    },
}

impl Reconciler {
    /// Brings the nftables tables in line with `served`, and deletes stale conntrack entries. Returns all errors, so
    /// that the caller can retry.
    pub(super) fn reconcile(&mut self, served: &Arc<NatPlan>) -> Vec<Error> {
        let mut errors = Vec::new();
        if let Err(source) = self.reconcile_services(served) {
            errors.push(Error::Services { source });
            // Fail closed: a table that is partly updated may admit clients that the source ranges now exclude.
            errors.extend(nftables::remove(services::TABLE).err().map(|source| Error::Services { source }));
        }
        // This must follow the update of the table, whose old rules would bind a flow to the same pod again.
        errors.extend(self.udp_flows.delete_stale().err().map(|source| Error::Conntrack { source }));
        let aggregates = self.aggregates.reconcile(served.aggregates.as_ref());
        errors.extend(aggregates.err().map(|source| Error::Aggregates { source }));
        errors.extend(self.reconcile_chain(served).err());
        errors
    }

    fn reconcile_services(&mut self, served: &Arc<NatPlan>) -> io::Result<()> {
        // The state is unknown until the update succeeds.
        let known = std::mem::take(&mut self.services);
        self.udp_flows.set_services(&served.services);
        if matches!(known, ServicesTable::Unknown) {
            // Only the table still lists the Services that were deleted while no agent was running.
            self.udp_flows.recheck(nftables::udp_frontends()?);
        }
        if served.services.is_empty() {
            if !matches!(known, ServicesTable::Absent) {
                nftables::remove(services::TABLE)?;
            }
            self.services = ServicesTable::Absent;
            return Ok(());
        }
        let (mut chains, before) = match known {
            ServicesTable::Installed { chains, served: before }
                if before.uplinks == served.uplinks && nftables::exists(services::TABLE)? =>
            {
                (chains, before)
            }
            _ => {
                nftables::transact(services::install(&served.uplinks))?;
                info!("installed nftables rules so that clients on this node, or routed through it, can reach VIPs");
                // Flows that start before the sets are filled are not translated.
                self.udp_flows.recheck(served.services.keys().copied());
                (FilterChains::default(), Arc::default())
            }
        };
        let filters = served.services.values().filter_map(|service| service.ranges.clone()).collect();
        chains.add(&filters).try_for_each(nftables::transact)?;
        services::change(&before.services, &served.services, &chains).try_for_each(nftables::transact)?;
        chains.retain(&filters).try_for_each(nftables::transact)?;
        self.services = ServicesTable::Installed { chains, served: Arc::clone(served) };
        Ok(())
    }

    /// Updates the sets for port ranges and egress, and deletes the conntrack entries that contradict them.
    fn reconcile_whole_ip(&mut self, installed: Installed, plan: &WholeIpNat) -> Result<(), Error> {
        if installed == Installed::Base {
            self.whole_ip = None;
            if *plan == WholeIpNat::default() {
                return Ok(());
            }
            transact_whole_ip(whole_ip::install())?;
        }
        let first_generation = generation()?;
        let is_intact = self.whole_ip_generation == Some(first_generation);
        if is_intact && self.whole_ip.as_ref() == Some(plan) {
            return Ok(());
        }
        let before = self.whole_ip.take();
        delete_flows_with_previous_vip(before.as_ref(), plan)?;
        transact_whole_ip(whole_ip::update(before.as_ref().filter(|_| is_intact), plan, monotonic()))?;
        // Each transaction adds 1 to the generation, so a larger step means that other software has written too.
        self.whole_ip_generation = Some(generation()?).filter(|now| now.wrapping_sub(first_generation) <= 1);
        delete_masqueraded_udp_flows(before.as_ref(), plan)?;
        delete_flows_of_removed_pods(before.as_ref(), plan)?;
        self.whole_ip = Some(plan.clone());
        Ok(())
    }

    fn reconcile_chain(&mut self, served: &Arc<NatPlan>) -> Result<(), Error> {
        let endpoints = &served.endpoints;
        let version = RulesetVersion { generation: nftables::generation().ok(), has_legacy_nat: has_legacy_nat() };
        if self.checked_version == Some(version)
            && self.checked.endpoints == *endpoints
            && self.checked.whole_ip == served.whole_ip
        {
            // Do not keep a second copy in memory.
            self.checked = Arc::clone(served);
            return Ok(());
        }
        let inspect_error = |source| Error::Inspect { source };
        let others_masquerade = version.generation.is_some() && nftables::others_masquerade().map_err(inspect_error)?;
        if !others_masquerade && !version.has_legacy_nat {
            if nftables::remove(rules::TABLE).map_err(|source| Error::Chain { doing: "remove", source })? {
                info!(
                    "removed the nftables chain that exempts replies from masquerading, because this node no \
                     longer masquerades"
                );
            }
        } else if version.generation.is_some()
            && let Some(installed) = nftables::installed().map_err(inspect_error)?
        {
            // Keep a previous agent's table too, because replacing it would discard the recorded flows.
            nftables::update_endpoints(endpoints).map_err(|source| Error::Chain { doing: "update", source })?;
            self.reconcile_whole_ip(installed, &served.whole_ip)?;
        } else {
            nftables::install(endpoints)?;
            info!("installed the nftables chain that exempts replies from masquerading");
            self.reconcile_whole_ip(Installed::Base, &served.whole_ip)?;
        }
        // The changes above have increased the generation, so the next check reads the chains once more.
        self.checked_version = Some(version);
        self.checked = Arc::clone(served);
        Ok(())
    }
}

fn transact_whole_ip(requests: whole_ip::Requests) -> Result<(), Error> {
    nftables::transact(requests).map_err(|source| Error::WholeIp { source })
}

fn generation() -> Result<u32, Error> {
    nftables::generation().map_err(|source| Error::Inspect { source })
}

/// Deletes the conntrack entries of the pods that get another VIP. This must precede the update of the sets, after which
/// those entries would apply again.
fn delete_flows_with_previous_vip(before: Option<&WholeIpNat>, plan: &WholeIpNat) -> Result<(), Error> {
    let regained = before.map(|before| &before.ending & &plan.egress).unwrap_or_default();
    if regained.is_empty() {
        return Ok(());
    }
    conntrack::delete_exempt_flows(|pod| regained.contains(pod)).map_err(|source| Error::Conntrack { source })
}

/// Deletes the conntrack entries of the UDP flows that were masqueraded before their pod had egress, so that their next
/// datagram gets the VIP.
fn delete_masqueraded_udp_flows(before: Option<&WholeIpNat>, plan: &WholeIpNat) -> Result<(), Error> {
    let begun = whole_ip::newly_exempt(before, plan, monotonic());
    if begun.is_empty() {
        return Ok(());
    }
    conntrack::delete_udp_flows(|flow| begun.contains(&flow.source.ip()) && whole_ip::should_have_vip(plan, flow))
        .map_err(|source| Error::Conntrack { source })
}

/// Deletes the exempt conntrack entries of the pods that no longer have egress.
fn delete_flows_of_removed_pods(before: Option<&WholeIpNat>, plan: &WholeIpNat) -> Result<(), Error> {
    let is_removed = |pod: &IpAddr| !plan.egress.contains(pod) && !plan.ending.contains(pod);
    if before.is_some_and(|before| !before.egress.union(&before.ending).any(is_removed)) {
        return Ok(());
    }
    conntrack::delete_exempt_flows(is_removed).map_err(|source| Error::Conntrack { source })?;
    transact_whole_ip(whole_ip::forget_ended())
}

/// Returns whether this network namespace has an iptables-legacy `nat` table, which is not visible through nf_tables.
fn has_legacy_nat() -> bool {
    let mut lists = LEGACY_TABLES.into_iter().filter_map(|path| std::fs::read_to_string(path).ok());
    lists.any(|tables| tables.lines().any(|table| table == "nat"))
}
