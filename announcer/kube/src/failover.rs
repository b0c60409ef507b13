//! The machine-readable record of a failover. The new leader attaches it to the `Announced` Event of each Service that
//! uses the VIP. Events expire, so the VIP Lease keeps the last record of a leader that failed or left.

use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr};

use announcer_core::{election::Reason, names};
use jiff::Timestamp;
use k8s_openapi::api::events::v1::Event;
use kube::{Api, Client, api::ListParams};
use serde::{Deserialize, Serialize};

/// A change of a VIP's leader, as measured by the new leader.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failover {
    pub vip: IpAddr,
    /// The election term of the new leader.
    pub term: u64,
    /// The former leader, or `None` if the new leader did not take the VIP directly from another node.
    pub from: Option<String>,
    pub to: String,
    /// The `reason` label of `announcer_leader_changes_total`, such as `leader_dead`.
    pub reason: String,
    /// When the new leader's datapath began to answer ARP or NDP for the VIP, by that node's clock.
    pub at: Timestamp,
    /// Time from `measured_from` until `at`. It excludes the time that clients need to update their neighbour caches
    /// and to retransmit. `None` if the VIP lacked a ready endpoint, because its outage did not depend on the move.
    pub duration_micros: Option<u64>,
    pub measured_from: MeasuredFrom,
}

impl Failover {
    /// Whether the former leader failed or left. Otherwise, the VIP was only moved to a better node.
    #[must_use]
    pub fn has_lost_leader(&self) -> bool {
        let reasons = [Reason::LeaderDead, Reason::LeaderIneligible, Reason::LeaderPartitioned];
        reasons.iter().any(|reason| reason.name() == self.reason)
    }
}

/// The moment at which the duration of a [`Failover`] begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum MeasuredFrom {
    /// The failed leader's last response to a probe or, without probes, its last heartbeat.
    LastResponse,
    /// The election, because the former leader did not fail.
    Election,
}

/// A failover with the Services whose Events record it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RecordedFailover {
    #[serde(flatten)]
    pub failover: Failover,
    /// `namespace/name` of each Service.
    pub services: Vec<String>,
}

/// Lists the failovers from a leader that failed or left whose Events have not expired yet, newest first.
///
/// # Errors
/// Fails if Events cannot be listed in all namespaces.
pub async fn list(client: &Client) -> Result<Vec<RecordedFailover>, kube::Error> {
    let selector = ListParams::default().labels(&format!("{}={}", names::KIND_LABEL, names::KIND_FAILOVER));
    Ok(from_events(&Api::<Event>::all(client.clone()).list(&selector).await?.items))
}

/// Extracts the failovers, newest first. Services that share a VIP have the same record, which is returned once.
fn from_events(events: &[Event]) -> Vec<RecordedFailover> {
    let mut failovers = BTreeMap::new();
    for (failover, service) in events.iter().filter_map(read).filter(|(failover, _)| failover.has_lost_leader()) {
        let key = (Reverse(failover.at), failover.vip, failover.term);
        failovers.entry(key).or_insert(RecordedFailover { failover, services: Vec::new() }).services.push(service);
    }
    failovers.into_values().collect()
}

fn read(event: &Event) -> Option<(Failover, String)> {
    let failover = serde_json::from_str(event.metadata.annotations.as_ref()?.get(names::FAILOVER_ANNOTATION)?).ok()?;
    let name = event.regarding.as_ref()?.name.as_ref()?;
    Some((failover, format!("{}/{name}", event.metadata.namespace.as_ref()?)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(service: &str, record: &str) -> Event {
        let metadata = json!({"namespace": "shop", "annotations": {names::FAILOVER_ANNOTATION: record}});
        serde_json::from_value(json!({"metadata": metadata, "regarding": {"name": service}})).unwrap()
    }

    fn record(term: u64, at: &str) -> String {
        let record = json!({
            "vip": "192.0.2.1", "term": term, "from": "n1", "to": "n2", "reason": "leader_dead", "at": at,
            "durationMicros": 150_000, "measuredFrom": "lastResponse",
        });
        record.to_string()
    }

    #[test]
    fn failovers_are_merged_per_vip_and_sorted_newest_first() {
        let (old, new) = (record(2, "2026-01-01T10:00:00Z"), record(3, "2026-01-01T10:05:00Z"));
        let found = from_events(&[event("web", &old), event("web", &new), event("bad", "{"), event("dns", &old)]);
        let found: Vec<_> = found.iter().map(|found| (found.failover.term, found.services.join(" "))).collect();
        assert_eq!(found, [(3, "shop/web".to_owned()), (2, "shop/web shop/dns".to_owned())]);
    }

    #[test]
    fn moves_from_working_leader_are_not_listed_as_failovers() {
        let is_listed = |reason: Reason| {
            let record = record(2, "2026-01-01T10:00:00Z").replace("leader_dead", reason.name());
            !from_events(&[event("web", &record)]).is_empty()
        };
        assert!([Reason::LeaderDead, Reason::LeaderIneligible, Reason::LeaderPartitioned].into_iter().all(is_listed));
        assert!(![Reason::LocalEndpoint, Reason::FailBack].into_iter().any(is_listed));
    }
}
