//! The clients that generate traffic in a chaos test: short and long-lived TCP connections, UDP flows with a fixed
//! or a new source port, and clients with session affinity.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use announcer_schedule::ServiceSpec;
use anyhow::anyhow;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpSocket, TcpStream, UdpSocket},
    sync::oneshot,
    time::{sleep, timeout},
};

use super::history::{Client, Connection, NodeNumber, Outcome, REQUEST_TIMEOUT, Request, Service, Traffic, UNFINISHED};
use crate::support::lab::{Namespace, PREFIX};

/// Pause between two requests or messages of one client.
const SEND_INTERVAL: Duration = Duration::from_millis(250);
/// Number of clients of each kind that send traffic to a Service with several pods. If the Service has session
/// affinity, each client has its own source IP.
const MAX_CLIENTS: u8 = 10;
/// Number of messages that a short-lived connection exchanges before the client replaces it with a new one.
///
/// Half of the clients use short-lived connections, so that new connections are also opened during faults.
const SHORT_LIVED_MESSAGES: u64 = 60;

/// The running clients. Dropping this value stops them.
#[derive(Debug)]
pub(super) struct Clients {
    recorder: Recorder,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<io::Result<()>>,
}

impl Clients {
    /// Starts clients for the VIP of each Service. They use the IP of `host`, which is `first_source`, and
    /// the following ones. Recorded times are relative to `epoch`.
    pub(super) fn start(
        host: &Namespace,
        first_source: Ipv4Addr,
        services: Vec<(ServiceSpec, Ipv4Addr)>,
        epoch: Instant,
    ) -> anyhow::Result<Self> {
        let add = |number| format!("addr add {}/{PREFIX} dev eth0", source(first_source, number));
        host.ip(&(2..=MAX_CLIENTS).map(add).collect::<Vec<_>>())?;
        // Frequent retransmissions find brief periods in which a node resets connections. The oracles do not depend on
        // this limit, which Linux has had since 6.15.
        if host.sysctl("ipv4/tcp_rto_max_ms", "1000").is_ok() {
            host.sysctl("ipv4/tcp_retries2", "255")?;
        }
        let recorder = Recorder { epoch, traffic: Arc::default() };
        let (stop, stopped) = oneshot::channel();
        let shared = recorder.clone();
        let thread = host.spawn(move || {
            // A single-threaded runtime keeps all sockets in this thread's namespace.
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
                for (service, (spec, vip)) in services.into_iter().enumerate() {
                    spawn_clients(&shared, first_source, service, &spec, vip).await?;
                }
                let _ = stopped.await;
                Ok(())
            })
        });
        Ok(Self { recorder, stop, thread })
    }

    /// Whether any long-lived connection is waiting for an overdue response.
    pub(super) fn is_stalled(&self) -> bool {
        let traffic = self.recorder.traffic();
        traffic.connections.iter().flat_map(|connection| &connection.stalls).any(|stall| stall.end == UNFINISHED)
    }

    /// Stops the clients and returns the recorded requests and connections.
    pub(super) fn finish(self) -> anyhow::Result<Traffic> {
        let now = self.recorder.epoch.elapsed();
        drop(self.stop);
        self.thread.join().map_err(|_| anyhow!("the clients' thread panicked"))??;
        let mut traffic = std::mem::take(&mut *self.recorder.traffic());
        for stall in traffic.connections.iter_mut().flat_map(|connection| &mut connection.stalls) {
            stall.end = stall.end.min(now);
        }
        Ok(traffic)
    }
}

/// Returns the source IP of the client with this number, counted from 1.
fn source(first: Ipv4Addr, number: u8) -> Ipv4Addr {
    Ipv4Addr::from_bits(first.to_bits() + u32::from(number) - 1)
}

async fn spawn_clients(
    recorder: &Recorder,
    first_source: Ipv4Addr,
    service: Service,
    spec: &ServiceSpec,
    vip: Ipv4Addr,
) -> io::Result<()> {
    let count = if spec.pods.len() == 1 { 2 } else { MAX_CLIENTS };
    for number in 1..=count {
        let is_sticky = spec.is_sticky;
        let source = source(first_source, if is_sticky { number } else { 1 }).into();
        let client = if is_sticky { Client::Sticky(source) } else { Client::Tcp };
        let sender = Sender { recorder: recorder.clone(), service, client, source, vip };
        // Spread the clients over the send interval.
        sleep(Duration::from_millis(5)).await;
        tokio::spawn(sender.clone().hold(if number % 2 == 0 { SHORT_LIVED_MESSAGES } else { u64::MAX }));
        if is_sticky || number % 2 == 0 {
            tokio::spawn(sender.clone().connect_repeatedly());
        }
        if !is_sticky {
            if number == 1 {
                tokio::spawn(Sender { client: Client::NewUdp, ..sender.clone() }.open_flows_repeatedly());
            }
            let socket = sender.open_flow().await?;
            tokio::spawn(Sender { client: Client::Udp(socket.local_addr()?.port()), ..sender }.send_datagrams(socket));
        }
    }
    Ok(())
}

#[derive(Debug, Clone)]
struct Recorder {
    epoch: Instant,
    traffic: Arc<Mutex<Traffic>>,
}

impl Recorder {
    fn traffic(&self) -> MutexGuard<'_, Traffic> {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A client that sends traffic to one Service and records the results.
#[derive(Clone)]
struct Sender {
    recorder: Recorder,
    service: Service,
    client: Client,
    source: IpAddr,
    vip: Ipv4Addr,
}

/// A connection to the echo server of the pod on `node`.
struct Echo {
    stream: BufReader<TcpStream>,
    port: u16,
    node: NodeNumber,
}

impl Sender {
    fn now(&self) -> Duration {
        self.recorder.epoch.elapsed()
    }

    fn record(&self, sent: Duration, outcome: Outcome) {
        self.recorder.traffic().requests.push(Request { sent, service: self.service, client: self.client, outcome });
    }

    /// Opens a connection and records the attempt as a request.
    async fn connect(&self) -> Option<Echo> {
        let sent = self.now();
        let attempt = async {
            let socket = TcpSocket::new_v4()?;
            socket.bind(SocketAddr::new(self.source, 0))?;
            let stream = socket.connect((self.vip, 80).into()).await?;
            let port = stream.local_addr()?.port();
            let mut stream = BufReader::new(stream);
            stream.write_all(b"ECHO\n").await?;
            let mut pod = String::new();
            stream.read_line(&mut pod).await?;
            io::Result::Ok(Echo { stream, port, node: node_of(&pod).ok_or(ErrorKind::ConnectionReset)? })
        };
        let result = timeout(REQUEST_TIMEOUT, attempt).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let outcome = match result.as_ref().map_err(io::Error::kind) {
            Ok(echo) => Outcome::Answered(echo.node),
            Err(ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset) => Outcome::Rejected,
            Err(_) => Outcome::Lost,
        };
        self.record(sent, outcome);
        result.ok()
    }

    async fn connect_repeatedly(self) {
        loop {
            self.connect().await;
            sleep(2 * SEND_INTERVAL).await;
        }
    }

    /// Keeps a connection open. Reconnects whenever the connection breaks, or after `messages` messages have been
    /// exchanged on it.
    async fn hold(self, messages: u64) {
        loop {
            let opened = self.now();
            if let Some(echo) = self.connect().await {
                self.exchange_messages(echo, opened, messages).await;
            }
            sleep(SEND_INTERVAL).await;
        }
    }

    async fn exchange_messages(&self, Echo { mut stream, port, node }: Echo, opened: Duration, messages: u64) {
        let index = {
            let connections = &mut self.recorder.traffic().connections;
            connections.push(Connection {
                service: self.service,
                port,
                node,
                opened,
                stalls: Vec::new(),
                broken: None,
            });
            connections.len() - 1
        };
        for number in 0..messages {
            let sent = self.now();
            let mut exchange = std::pin::pin!(async {
                stream.write_u64(number).await?;
                stream.read_u64().await
            });
            let response = match timeout(REQUEST_TIMEOUT, &mut exchange).await {
                Ok(response) => response,
                Err(_) => {
                    self.recorder.traffic().connections[index].stalls.push(sent..UNFINISHED);
                    let response = exchange.await;
                    if let Some(stall) = self.recorder.traffic().connections[index].stalls.last_mut() {
                        stall.end = self.now();
                    }
                    response
                }
            };
            if response.ok() != Some(number) {
                self.recorder.traffic().connections[index].broken = Some(self.now());
                return;
            }
            sleep(SEND_INTERVAL).await;
        }
    }

    async fn open_flow(&self) -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind((self.source, 0)).await?;
        socket.connect((self.vip, 53)).await?;
        Ok(socket)
    }

    async fn open_flows_repeatedly(self) {
        for number in 0.. {
            match self.open_flow().await {
                Ok(socket) => self.exchange_datagram(&socket, number).await,
                Err(_) => self.record(self.now(), Outcome::Lost),
            }
            sleep(SEND_INTERVAL).await;
        }
    }

    async fn send_datagrams(self, socket: UdpSocket) {
        for number in 0.. {
            self.exchange_datagram(&socket, number).await;
            sleep(SEND_INTERVAL).await;
        }
    }

    async fn exchange_datagram(&self, socket: &UdpSocket, number: u64) {
        let mut buffer = [0; 128];
        let (sent, payload) = (self.now(), format!("#{number}"));
        let exchange = async {
            socket.send(payload.as_bytes()).await.ok()?;
            loop {
                let length = socket.recv(&mut buffer).await.ok()?;
                let response = String::from_utf8_lossy(&buffer[..length]);
                // Skip late responses to earlier datagrams.
                if response.ends_with(&payload) {
                    return node_of(&response);
                }
            }
        };
        let node = timeout(REQUEST_TIMEOUT / 2, exchange).await.ok().flatten();
        self.record(sent, node.map_or(Outcome::Lost, Outcome::Answered));
    }
}

/// Parses the node number from a response that starts with a pod's name. For example, pod `p3-1` runs on node 3.
fn node_of(response: &str) -> Option<NodeNumber> {
    response.strip_prefix('p')?.split_once('-')?.0.parse().ok()
}
