//! Runs synthetic frames through a copy of the datapath, on this node or another, for `announcer explain`.

use std::net::IpAddr;

use announcer_core::explain::connections::Seen;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::{Observer, Query, other_agents};
use crate::{
    datapath::{DryRun, Tried},
    links,
};

/// The local node's name and its dry-run handle.
#[derive(Debug)]
pub struct DryRunners {
    /// This node's name.
    pub node: String,
    pub own: DryRun,
}

/// Ethernet frames as received from the LAN.
pub type Frames = Vec<Vec<u8>>;

/// A diagnostic request to a node's agent.
#[derive(Debug, Serialize, Deserialize)]
pub enum Question {
    /// Run these frames through a copy of the datapath.
    Try(Frames),
    /// Report the state of a client's connections.
    Connections(Connections),
}

/// Selects a client's connections to a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connections {
    pub client: IpAddr,
    /// Inclusive range of client ports.
    pub client_ports: (u16, u16),
    pub vip: IpAddr,
    /// IP protocol number.
    pub protocol: u8,
    /// Whether to delete the flow entries after reporting them; used for test connections.
    pub forget: bool,
}

/// An agent's response to a diagnostic request.
#[derive(Debug, Serialize, Deserialize)]
pub enum Answer {
    /// The result for each frame.
    Tried(Vec<Tried>),
    Seen(Seen),
}

/// Allows one dry run at a time, because each loaded copy of the datapath uses memory.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// Sends a request to a node, which may be the local one.
///
/// # Errors
/// Fails if the node's agent does not respond or cannot handle the request.
pub async fn ask(observer: &Observer, node: &str, question: Question) -> Result<Answer, String> {
    let runners = observer.ask(Query::DryRun).await.map_err(|error| error.to_string())?;
    if runners.node == node {
        return answer(observer, question).await;
    }
    let others = observer.ask(Query::OtherAgents).await.map_err(|error| error.to_string())?;
    other_agents::ask(&others, node, &other_agents::Question::DryRun(question)).await
}

pub(super) async fn answer(observer: &Observer, question: Question) -> Result<Answer, String> {
    match question {
        Question::Try(frames) => {
            let _turn = ONE_AT_A_TIME.lock().await;
            let programs = observer.ask(Query::DryRun).await.map_err(|error| error.to_string())?.own;
            let tried = tokio::task::spawn_blocking(move || programs.run(&frames)).await;
            tried.map_err(|error| error.to_string())?.map(Answer::Tried).map_err(|error| error.to_string())
        }
        Question::Connections(connections) => {
            let seen = observer.ask(|to| Query::Connections(connections, to)).await;
            let connections_seen = seen.map_err(|error| error.to_string())??;
            let reply_link = links::link_to(connections.client).await;
            Ok(Answer::Seen(Seen { connections: connections_seen, reply_link }))
        }
    }
}
