//! Requests to another agent on behalf of a CLI command, for example to trace a frame through its datapath. The payload
//! is opaque to this module.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use futures::future::{BoxFuture, select_ok};
use tokio::sync::{mpsc, oneshot};

use super::protocol::{PeerProtocol, RpcMessage};

/// The handler for requests from other agents.
pub type RequestHandler = Arc<dyn Fn(Vec<u8>) -> BoxFuture<'static, Vec<u8>> + Send + Sync>;

/// Timeout for each of a request's two attempts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of peer requests handled concurrently. Further requests are dropped.
const MAX_PENDING_REQUESTS: usize = 8;

/// A client for sending requests to other agents.
#[derive(Debug, Clone)]
pub struct PeerClient(mpsc::Sender<Question>);

#[derive(Debug)]
struct Question {
    node: String,
    bytes: Vec<u8>,
    answer: oneshot::Sender<Vec<u8>>,
}

impl PeerClient {
    /// Sends a request to a node's agent. Returns `None` if there is no response within 8 s, or the peer protocol is
    /// unavailable.
    pub async fn ask(&self, node: &str, question: &[u8]) -> Option<Vec<u8>> {
        let mut answers = Vec::new();
        for _ in 0..2 {
            let (sender, answer) = oneshot::channel();
            answers.push(answer);
            let question = Question { node: node.to_owned(), bytes: question.to_vec(), answer: sender };
            self.0.send(question).await.ok()?;
            if let Ok(Ok((answer, _))) = tokio::time::timeout(REQUEST_TIMEOUT, select_ok(&mut answers)).await {
                return Some(answer);
            }
        }
        None
    }
}

/// The pending inbound and outbound requests.
pub(super) struct Questions {
    handler: RequestHandler,
    own: mpsc::Receiver<Question>,
    /// Channel for this agent's completed responses.
    answers: (mpsc::Sender<RpcMessage>, mpsc::Receiver<RpcMessage>),
    /// The caller waiting for each response, by request ID.
    waiting: BTreeMap<u64, oneshot::Sender<Vec<u8>>>,
    last_number: u64,
}

impl fmt::Debug for Questions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Questions").field("waiting", &self.waiting.len()).finish_non_exhaustive()
    }
}

impl Questions {
    pub(super) fn new(handler: RequestHandler) -> (PeerClient, Self) {
        let (sender, own) = mpsc::channel(MAX_PENDING_REQUESTS);
        let answers = mpsc::channel(MAX_PENDING_REQUESTS);
        (PeerClient(sender), Self { handler, own, answers, waiting: BTreeMap::new(), last_number: 0 })
    }

    /// Waits for the next request or response to send.
    pub(super) async fn next(&mut self) -> RpcMessage {
        tokio::select! {
            Some(Question { node, bytes, answer }) = self.own.recv() => {
                self.waiting.retain(|_, waiting| !waiting.is_closed());
                self.last_number += 1;
                self.waiting.insert(self.last_number, answer);
                RpcMessage { node: node.as_str().into(), number: self.last_number, bytes, is_answer: false }
            }
            Some(answer) = self.answers.1.recv() => answer,
            else => std::future::pending().await,
        }
    }

    /// Dispatches the requests and responses received from other agents.
    pub(super) fn dispatch(&mut self, protocol: &mut PeerProtocol) {
        for RpcMessage { node, number, bytes, is_answer } in protocol.take_rpcs() {
            if is_answer {
                // The command may have ended.
                let _gone = self.waiting.remove(&number).map(|waiting| waiting.send(bytes));
                continue;
            }
            // Reserve a slot for the response first, which bounds the work that a peer can cause.
            if let Ok(place) = self.answers.0.clone().try_reserve_owned() {
                let answer = (self.handler)(bytes);
                tokio::spawn(async move {
                    place.send(RpcMessage { node, number, bytes: answer.await, is_answer: true });
                });
            }
        }
    }
}
