//! Tries frames on copies of the programs, of this node and of others, for `announcer explain`.

use std::net::IpAddr;

use announcer_core::explain::connections::Seen;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::{Observer, Query, other_agents};
use crate::{
    datapath::{DryRun, Tried},
    links,
};

/// Who can try frames.
#[derive(Debug)]
pub struct DryRunners {
    /// This node's name.
    pub node: String,
    pub own: DryRun,
}

/// Frames, as they come from the LAN.
pub type Frames = Vec<Vec<u8>>;

/// What a node is asked.
#[derive(Debug, Serialize, Deserialize)]
pub enum Question {
    /// What its programs would do with frames.
    Try(Frames),
    /// How far a client's connections have got.
    Connections(Connections),
}

/// Connections of a client to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connections {
    pub client: IpAddr,
    /// The first and the last.
    pub client_ports: (u16, u16),
    pub vip: IpAddr,
    /// IP protocol number.
    pub protocol: u8,
    /// They were only made to try: the node forgets them after its answer.
    pub forget: bool,
}

/// What a node answers.
#[derive(Debug, Serialize, Deserialize)]
pub enum Answer {
    /// What became of each frame.
    Tried(Vec<Tried>),
    Seen(Seen),
}

/// A copy takes memory while it is loaded, so there is one at a time.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// Asks a node.
///
/// # Errors
/// Why that node does not answer.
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
