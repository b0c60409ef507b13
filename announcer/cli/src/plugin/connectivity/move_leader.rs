//! `--move-leader`: hands a test IP over to another node, and checks that it is reachable there.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use announcer_core::{names, state::Family};
use anyhow::Context;
use k8s_openapi::api::coordination::v1::Lease;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    RETRY_INTERVAL,
    checks::{Checked, Checker, Outcome, Subject},
    objects::TCP_PORT,
    request,
};
use crate::agents::AgentPod;

/// The Lease of one VIP. Changing it affects no other VIP.
struct VipLease {
    api: Api<Lease>,
    name: String,
}

impl VipLease {
    /// Returns the leader and its term.
    async fn read(&self) -> anyhow::Result<(Option<String>, i32)> {
        let lease = request(self.api.get(&self.name)).await;
        let spec = lease.with_context(|| format!("cannot read Lease {}", self.name))?.spec.unwrap_or_default();
        Ok((spec.holder_identity.filter(|holder| !holder.is_empty()), spec.lease_transitions.unwrap_or(0)))
    }

    /// Makes `node` the leader, and returns the new term. Agents follow the claim with the highest term.
    async fn move_to(&self, node: &str) -> anyhow::Result<i32> {
        let term = self.read().await?.1.saturating_add(1);
        let patch = Patch::Merge(json!({"spec": {"holderIdentity": node, "leaseTransitions": term}}));
        let patched = request(self.api.patch(&self.name, &PatchParams::default(), &patch)).await;
        patched.with_context(|| format!("cannot update Lease {}", self.name))?;
        Ok(term)
    }
}

/// Moves `address` to another node, checks it, and prints the result. `limit` is the timeout for each node.
pub(super) async fn run(checker: &Checker<'_>, address: IpAddr, limit: Duration) -> anyhow::Result<Checked> {
    let subject = Subject { name: "move-leader", port: None, family: Some(Family::of(address)) };
    let api = Api::namespaced(checker.api.client.clone(), checker.announcer_namespace);
    let lease = VipLease { api, name: names::vip_lease(address) };
    let Some(former) = lease.read().await?.0 else {
        return Checked::new(subject, Outcome::Partial)
            .print(format!("{address} has no leader, so there is nothing to move."));
    };
    for pod in checker.agents.pods().iter().filter(|pod| pod.ready && pod.node != former) {
        let deadline = Instant::now() + limit;
        let term = lease.move_to(&pod.node).await?;
        // Until the agents have seen the new term, a probe would only test the former leader.
        while !has_seen(checker, pod, address, term).await && Instant::now() < deadline {
            sleep(RETRY_INTERVAL).await;
        }
        let (checked, text) = checker.port(subject, SocketAddr::new(address, TCP_PORT), deadline).await;
        // A node that cannot announce the IP gives it up, possibly to the former leader.
        if let Some(leader) = lease.read().await?.0.filter(|leader| *leader != former) {
            return checked.print(format!("{address} moved from {former} to {leader}: {text}"));
        }
    }
    let reason = "no other node can announce it, or a policy prefers this node";
    Checked::new(subject, Outcome::Failed).print(format!("{address} did not move from {former}: {reason}."))
}

/// Whether the agent in `pod` knows of `term`, or a later term, for `address`.
async fn has_seen(checker: &Checker<'_>, pod: &AgentPod, address: IpAddr, term: i32) -> bool {
    let vips = checker.agents.vips(pod).await.unwrap_or_default();
    vips.iter().any(|vip| vip.address == address && vip.term >= u64::from(term.unsigned_abs()))
}
