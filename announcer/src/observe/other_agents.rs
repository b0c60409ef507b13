//! On-demand requests between agents, for CLI commands and the status page.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Observer, dry_run};
use crate::peers::questions::PeerClient;

/// A request to another node's agent. Add new variants at the end, to keep the wire format compatible.
#[derive(Debug, Serialize, Deserialize)]
pub enum Question {
    /// A dry-run request. The response is a [`dry_run::Answer`].
    DryRun(dry_run::Question),
    /// A request for the node's traffic counters. The response is a [`super::traffic::NodeTraffic`].
    Traffic,
}

/// Sends a request to another node's agent.
///
/// # Errors
/// Fails if that agent does not respond, returns an error, or runs an incompatible version.
pub async fn ask<T: DeserializeOwned>(others: &PeerClient, node: &str, question: &Question) -> Result<T, String> {
    let answer = others
        .ask(node, &to_bytes(question))
        .await
        .ok_or("its agent does not respond: check the connectivity between agents with `announcer status`")?;
    postcard::from_bytes(&answer).unwrap_or_else(|_| Err("its agent runs a different version".to_owned()))
}

/// Handles a request from another node's agent.
pub async fn answer(observer: Observer, question: Vec<u8>) -> Vec<u8> {
    match postcard::from_bytes(&question) {
        Ok(Question::Traffic) => to_bytes(&observer.traffic_for_peer().await),
        Ok(Question::DryRun(question)) => to_bytes(&dry_run::answer(&observer, question).await),
        Err(_) => {
            to_bytes(&Err::<(), _>("its agent runs a different version and does not support the request".to_owned()))
        }
    }
}

/// Serializes `value` with postcard, which cannot fail for plain data.
fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(value).unwrap_or_default()
}
