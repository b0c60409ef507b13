use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream},
    net::TcpStream,
    sync::{Semaphore, watch},
};

use super::{Stop, StopGuard, block_on};
use crate::support::{
    lab::{Namespace, capture},
    wait::wait_for,
};

/// Time after which a connection counts as broken if a message gets no response. The value is long enough for TCP to
/// retransmit after a brief packet loss.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of concurrent connection attempts. A higher number would overflow the accept queue of a pod that runs
/// on an emulated CPU, and clients would have to retransmit their SYNs.
const MAX_CONNECTING: usize = 100;
/// Interval at which an idle connection checks for the stop signal.
const STOP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the LAN's frames are kept from the start of a wait for progress. By its deadline, a stalled connection
/// retransmits so rarely that the newest frames do not include it.
const STALL_CAPTURE_DURATION: Duration = Duration::from_secs(3);

/// The traffic pattern of a long-lived connection.
#[derive(Debug, Clone, Copy)]
struct Pattern {
    /// Interval between messages.
    pace: Duration,
    /// Timeout for each message.
    timeout: Duration,
    /// Whether the pod sends the messages and the client only receives.
    listens: bool,
}

/// The progress of one long-lived connection.
#[derive(Debug, Default)]
struct Connection {
    /// The client's address and the pod's name, for messages. It is set when the connection has reached a pod.
    name: OnceLock<String>,
    /// Number of messages that were exchanged successfully.
    exchanged: AtomicU64,
    has_ended: AtomicBool,
}

impl Connection {
    fn exchanged(&self) -> u64 {
        self.exchanged.load(Ordering::Relaxed)
    }
}

/// A set of long-lived TCP connections, each periodically sending a sequence number and waiting for its echo.
#[derive(Debug)]
pub struct Held {
    stop: StopGuard,
    connections: Arc<[Connection]>,
    given_up: watch::Sender<BTreeSet<String>>,
    thread: JoinHandle<anyhow::Result<HeldReport>>,
}

#[derive(Debug)]
pub struct HeldReport {
    /// For each pod, the number of connections that did not break.
    pub whole: BTreeMap<String, usize>,
    /// For each broken connection, the error and the number of completed exchanges.
    pub broken: Vec<String>,
    /// Total number of messages that were exchanged successfully, over all connections.
    pub exchanged: u64,
}

impl HeldReport {
    /// Returns the broken connections, excluding those to `pods`.
    #[must_use]
    pub fn broken_but_for(&self, pods: &[&str]) -> Vec<&str> {
        let is_theirs = |why: &str| pods.iter().any(|pod| why.contains(&format!(" to {pod}:")));
        self.broken.iter().map(String::as_str).filter(|why| !is_theirs(why)).collect()
    }
}

impl Held {
    /// Opens `count` connections to `to` and waits until each has reached a pod.
    pub fn open(from: &Namespace, to: SocketAddr, count: usize, pace: Duration) -> anyhow::Result<Self> {
        Self::open_with_timeout(from, to, count, pace, REQUEST_TIMEOUT)
    }

    /// Opens `count` long-lived connections, like [`Self::open`], with a custom timeout for each message.
    pub fn open_with_timeout(
        from: &Namespace,
        to: SocketAddr,
        count: usize,
        pace: Duration,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        Self::start(from, to, count, Pattern { pace, timeout, listens: false })
    }

    /// Opens long-lived connections on which the pod sends periodic messages and the client, after its initial request,
    /// only receives.
    pub fn open_listening(from: &Namespace, to: SocketAddr, count: usize, pace: Duration) -> anyhow::Result<Self> {
        Self::start(from, to, count, Pattern { pace, timeout: REQUEST_TIMEOUT, listens: true })
    }

    fn start(from: &Namespace, to: SocketAddr, count: usize, pattern: Pattern) -> anyhow::Result<Self> {
        let stop = StopGuard::default();
        let connections: Arc<[Connection]> = (0..count).map(|_| Connection::default()).collect();
        let (given_up, abandoned) = watch::channel(BTreeSet::new());
        let opening = Arc::new(Semaphore::new(MAX_CONNECTING));
        let shared = Shared { stop: stop.signal(), opening, connections: connections.clone(), abandoned };
        let thread = from.spawn(move || block_on(run(to, count, pattern, shared)));
        let held = Self { stop, connections, given_up, thread };
        wait_for(&format!("{count} connections to {to} are open"), pattern.timeout, || {
            if held.thread.is_finished() {
                bail!("the client ended early");
            }
            Ok(held.connections.iter().all(|connection| connection.name.get().is_some()))
        })?;
        Ok(held)
    }

    /// Opens connections that exchange one message and then stay idle until [`Self::finish`].
    pub fn open_idle(from: &Namespace, to: SocketAddr, count: usize) -> anyhow::Result<Self> {
        Self::open(from, to, count, Duration::MAX)
    }

    /// Number of messages that have been exchanged successfully so far, over all connections.
    #[must_use]
    pub fn exchanged(&self) -> u64 {
        self.progress().iter().sum()
    }

    /// Number of messages that each connection has exchanged successfully so far.
    #[must_use]
    pub fn progress(&self) -> Vec<u64> {
        self.connections.iter().map(Connection::exchanged).collect()
    }

    /// Waits until every connection has either exchanged two more messages, or has broken.
    pub fn wait_progress(&self, limit: Duration) -> anyhow::Result<()> {
        let started = Instant::now();
        let before = self.progress();
        wait_for("every connection exchanges messages", limit, || {
            if started.elapsed() < STALL_CAPTURE_DURATION {
                capture::keep_recent();
            }
            let mut stalled = Vec::new();
            for (connection, before) in self.connections.iter().zip(&before) {
                if connection.exchanged() < before + 2 && !connection.has_ended.load(Ordering::Relaxed) {
                    stalled.extend(connection.name.get());
                }
            }
            ensure!(stalled.is_empty(), "{} stalled, such as {}", stalled.len(), stalled[0]);
            Ok(true)
        })
    }

    /// Marks the connections to these pods as broken immediately, instead of waiting for them to time out.
    pub fn give_up(&self, pods: &[String]) {
        self.given_up.send_modify(|all| all.extend(pods.iter().cloned()));
    }

    /// Exchanges one last message on every connection, closes them, and returns the results.
    pub fn finish(self) -> anyhow::Result<HeldReport> {
        drop(self.stop);
        self.thread.join().map_err(|_| anyhow::anyhow!("the held connections' client panicked"))?
    }
}

/// State shared between a [`Held`] and its connections.
#[derive(Clone)]
struct Shared {
    stop: Stop,
    /// Limits concurrent connection attempts.
    opening: Arc<Semaphore>,
    connections: Arc<[Connection]>,
    /// The names of the pods whose connections must fail immediately, as set by [`Held::give_up`].
    abandoned: watch::Receiver<BTreeSet<String>>,
}

async fn run(to: SocketAddr, count: usize, pattern: Pattern, shared: Shared) -> HeldReport {
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..count {
        let mut shared = shared.clone();
        tasks.spawn(async move {
            // Stagger the connections, so that exchanges do not come in bursts.
            let spread = pattern.pace.min(STOP_POLL_INTERVAL);
            tokio::time::sleep(spread * u32::try_from(number).unwrap_or(0) / u32::try_from(count).unwrap_or(1)).await;
            let result = hold(to, pattern, &mut shared, number).await;
            let connection = &shared.connections[number];
            connection.has_ended.store(true, Ordering::Relaxed);
            let done = connection.exchanged();
            result.map_err(|error| format!("connection {number} after {done} exchanges: {error:#}"))
        });
    }
    let mut report = HeldReport { whole: BTreeMap::new(), broken: Vec::new(), exchanged: 0 };
    while let Some(result) = tasks.join_next().await {
        match result {
            Ok(Ok(pod)) => *report.whole.entry(pod).or_default() += 1,
            Ok(Err(why)) => report.broken.push(why),
            Err(error) => report.broken.push(error.to_string()),
        }
    }
    report.exchanged = shared.connections.iter().map(Connection::exchanged).sum();
    report
}

/// Keeps one connection open and exchanges messages until the stop signal. Returns the name of the backend pod.
async fn hold(
    to: SocketAddr,
    Pattern { pace, timeout, listens }: Pattern,
    Shared { stop, opening, connections, abandoned }: &mut Shared,
    index: usize,
) -> anyhow::Result<String> {
    let connection = &connections[index];
    let turn = opening.acquire().await?;
    let stream = tokio::time::timeout(timeout, TcpStream::connect(to)).await.context("connecting")??;
    let local = stream.local_addr()?;
    stream.set_nodelay(true)?;
    let mut stream = BufStream::new(stream);
    let command = if listens { format!("TELL {}\n", pace.as_millis()) } else { "ECHO\n".to_owned() };
    stream.write_all(command.as_bytes()).await?;
    stream.flush().await?;
    let mut pod = String::new();
    tokio::time::timeout(timeout, stream.read_line(&mut pod)).await.context("waiting for the pod's name")??;
    let pod = pod.trim().to_owned();
    let name = connection.name.get_or_init(|| format!("{local} to {pod}"));
    drop(turn);
    loop {
        let last = stop.is_set();
        let number = connection.exchanged().to_be_bytes();
        let mut back = [0; 8];
        let exchange = async {
            if !listens {
                stream.write_all(&number).await?;
                stream.flush().await?;
            }
            stream.read_exact(&mut back).await
        };
        tokio::select! {
            done = tokio::time::timeout(timeout, exchange) => done
                .with_context(|| format!("{name}: no response within {timeout:?}"))?
                .with_context(|| name.clone())?,
            _ = abandoned.wait_for(|given_up| given_up.contains(&pod)) => bail!("{name}: given up"),
        };
        if back != number {
            bail!("{name}: expected {number:?}, got {back:?}");
        }
        connection.exchanged.fetch_add(1, Ordering::Relaxed);
        if last {
            return Ok(pod);
        }
        let mut rest = if listens { Duration::ZERO } else { pace };
        while !rest.is_zero() && !stop.is_set() {
            let nap = rest.min(STOP_POLL_INTERVAL);
            tokio::time::sleep(nap).await;
            rest -= nap;
        }
    }
}
