//! Serves each Service's `healthCheckNodePort` as kube-proxy does, unless another process on the node already serves
//! it.

use std::{collections::BTreeMap, future::ready, io, net::SocketAddr, sync::Arc, time::Duration};

use announcer_core::health_check_node_port::HealthCheck;
use axum::{
    Json, Router,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use socket2::{Domain, Socket, Type};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinHandle,
    time::timeout,
};
use tracing::{debug, info};

use crate::{
    observe::connections::{self, CONNECTION_TIMEOUT, Slots},
    proxy_health::KUBE_PROXY_PORT,
};

/// Interval for rechecking whether kube-proxy is running and for retrying ports that are in use.
const RETRY_DELAY: Duration = if cfg!(test) { Duration::from_millis(100) } else { Duration::from_secs(5) };
/// Default address of kube-proxy's health endpoint. If it accepts connections, kube-proxy is running and serves each
/// `healthCheckNodePort` itself.
const KUBE_PROXY: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), KUBE_PROXY_PORT);
/// Connect timeout. A loopback connection takes less than a millisecond.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const BACKLOG: i32 = 64;
/// Maximum number of concurrent connections to all ports together. Tenants determine the number of ports, so a limit
/// per port would not bound the agent's memory.
const MAX_CONNECTIONS: usize = 512;
/// Maximum number of concurrent connections from one client IP. A load balancer may check many ports at the same time.
const MAX_PER_CLIENT: usize = 128;

/// The state that the health check ports report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Checks {
    ports: Arc<BTreeMap<u16, HealthCheck>>,
    /// Whether this node's datapath is programmed and up to date.
    healthy: bool,
}

/// Handle to the task that serves the health check node ports. Dropping it stops the task and closes the ports.
#[derive(Debug)]
pub struct HealthChecks {
    checks: watch::Sender<Arc<Checks>>,
    task: JoinHandle<()>,
}

impl HealthChecks {
    /// Starts the task. Must be called within a tokio runtime.
    #[must_use]
    pub fn start() -> Self {
        let (checks, receiver) = watch::channel(Arc::default());
        Self { checks, task: tokio::spawn(run(receiver, KUBE_PROXY)) }
    }

    /// Replaces the set of health check ports to serve. `healthy` is true if this node's datapath is programmed and up
    /// to date.
    pub fn set(&self, ports: Arc<BTreeMap<u16, HealthCheck>>, healthy: bool) {
        let new = Checks { ports, healthy };
        self.checks.send_if_modified(|old| {
            let changed = **old != new;
            if changed {
                *old = Arc::new(new);
            }
            changed
        });
    }
}

impl Drop for HealthChecks {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The HTTP server for one health check port. Dropping it stops the server.
struct Server(JoinHandle<()>);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn run(mut checks: watch::Receiver<Arc<Checks>>, kube_proxy: SocketAddr) {
    let mut servers = BTreeMap::<u16, Server>::new();
    let slots = Slots::new(MAX_CONNECTIONS, MAX_PER_CLIENT);
    loop {
        let desired = Arc::clone(&checks.borrow_and_update());
        servers.retain(|port, _| desired.ports.contains_key(port));
        if !desired.ports.is_empty() {
            if is_listening(kube_proxy).await {
                if !servers.is_empty() {
                    info!(
                        "kube-proxy is running on this node and serves the health check node ports; closing \
                         announcer's listeners on those ports"
                    );
                    servers.clear();
                }
            } else {
                for port in desired.ports.keys().filter(|port| !servers.contains_key(port)).copied().collect::<Vec<_>>()
                {
                    match serve(port, checks.clone(), slots.clone()) {
                        Ok(server) => drop(servers.insert(port, server)),
                        Err(error) => debug!(port, %error, "cannot listen on a Service's healthCheckNodePort"),
                    }
                }
            }
        }
        let changed = if desired.ports.is_empty() {
            Some(checks.changed().await)
        } else {
            timeout(RETRY_DELAY, checks.changed()).await.ok()
        };
        if changed.is_some_and(|changed| changed.is_err()) {
            return;
        }
    }
}

async fn is_listening(address: SocketAddr) -> bool {
    timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.is_ok_and(|stream| stream.is_ok())
}

/// Raises the soft limit on file descriptors to the hard limit, as the Go runtime does for kube-proxy.
///
/// Every port needs a listener, in addition to [`MAX_CONNECTIONS`] connections, and containerd 2 sets a soft limit of
/// 1,024. A few hundred ports could otherwise leave the agent without descriptors.
fn raise_descriptor_limit() -> nix::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
}

fn serve(port: u16, checks: watch::Receiver<Arc<Checks>>, slots: Slots) -> io::Result<Server> {
    if let Err(error) = raise_descriptor_limit() {
        debug!(%error, "cannot raise the limit on file descriptors");
    }
    let listener = listen(port)?;
    // Respond on every path, like kube-proxy.
    let app = Router::new().fallback(move || {
        let checks = Arc::clone(&checks.borrow());
        async move { answer(checks.ports.get(&port), checks.healthy) }
    });
    Ok(Server(tokio::spawn(async move {
        connections::serve(listener, app, slots, CONNECTION_TIMEOUT, |stream| ready(Ok(stream))).await
    })))
}

/// Opens a dual-stack listener on all addresses, falling back to IPv4 if the kernel has no IPv6 support.
fn listen(port: u16) -> io::Result<TcpListener> {
    let open = |domain: Domain, address: SocketAddr| {
        let socket = Socket::new(domain, Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        if domain == Domain::IPV6 {
            socket.set_only_v6(false)?;
        }
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        TcpListener::from_std(socket.into())
    };
    match open(Domain::IPV6, SocketAddr::from(([0_u16; 8], port))) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            open(Domain::IPV4, SocketAddr::from(([0_u8; 4], port)))
        }
        listener => listener,
    }
}

fn answer(check: Option<&HealthCheck>, healthy: bool) -> Response {
    // Disable keep-alive: a connection that outlives the listener would keep returning stale results.
    let close = (header::CONNECTION, "close".to_owned());
    let Some(HealthCheck { service, local_endpoints: local }) = check else {
        return (StatusCode::SERVICE_UNAVAILABLE, [close]).into_response();
    };
    let status = if healthy && *local > 0 { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let headers = [
        close,
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
        (header::HeaderName::from_static("x-load-balancing-endpoint-weight"), local.to_string()),
    ];
    let body = json!({
        "service": {"namespace": service.namespace, "name": service.name},
        "localEndpoints": local,
        "serviceProxyHealthy": healthy,
    });
    (status, headers, Json(body)).into_response()
}

#[cfg(test)]
mod tests {
    use announcer_core::state::ObjectName;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        task::JoinSet,
    };

    use super::*;

    /// Returns a TCP port that is currently unused.
    fn free_port() -> u16 {
        std::net::TcpListener::bind("[::]:0").unwrap().local_addr().unwrap().port()
    }

    fn check(port: u16, local: usize) -> Arc<BTreeMap<u16, HealthCheck>> {
        let service = ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() };
        Arc::new([(port, HealthCheck { service, local_endpoints: local })].into())
    }

    /// Sends a health check request and returns the response's status line and body.
    async fn get(port: u16) -> io::Result<(String, String)> {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: node\r\n\r\n").await?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await?;
        let (head, body) = text.split_once("\r\n\r\n").ok_or(io::ErrorKind::InvalidData)?;
        Ok((head.lines().next().unwrap_or_default().to_owned(), body.to_owned()))
    }

    /// Repeats the request until the status line contains `expected`.
    async fn until(port: u16, expected: &str) -> (String, String) {
        let asking = async {
            loop {
                match get(port).await {
                    Ok(answer) if answer.0.contains(expected) => return answer,
                    _ => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        };
        timeout(Duration::from_secs(30), asking).await.expect("timed out waiting for the expected status")
    }

    fn start(kube_proxy: SocketAddr) -> HealthChecks {
        let (checks, receiver) = watch::channel(Arc::default());
        HealthChecks { checks, task: tokio::spawn(run(receiver, kube_proxy)) }
    }

    fn unused_address() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], free_port()))
    }

    #[tokio::test]
    async fn health_check_passes_only_with_local_endpoints() {
        let checks = start(unused_address());
        let port = free_port();
        checks.set(check(port, 2), true);
        let (_, body) = until(port, "200").await;
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        let expected =
            json!({"service": {"namespace": "shop", "name": "web"}, "localEndpoints": 2, "serviceProxyHealthy": true});
        assert_eq!(body, expected);
        checks.set(check(port, 0), true);
        until(port, "503").await;
        checks.set(check(port, 2), false);
        assert!(until(port, "503").await.1.contains("\"serviceProxyHealthy\":false"));
    }

    #[tokio::test]
    async fn health_check_ports_share_one_connection_limit() {
        let checks = start(unused_address());
        let ports = [(); 8].map(|()| free_port());
        checks.set(Arc::new(ports.iter().flat_map(|port| Arc::unwrap_or_clone(check(*port, 1))).collect()), true);
        for port in ports {
            until(port, "200").await;
        }
        let mut reads = JoinSet::new();
        for port in ports.iter().cycle().take(MAX_PER_CLIENT + 1) {
            let mut idle = TcpStream::connect(("127.0.0.1", *port)).await.unwrap();
            reads.spawn(async move { idle.read(&mut [0]).await });
        }
        let closed = timeout(CONNECTION_TIMEOUT / 2, reads.join_next()).await;
        assert!(matches!(closed, Ok(Some(Ok(Ok(0) | Err(_))))), "no connection was rejected: {closed:?}");
        drop(reads);
        until(ports[0], "200").await;
    }

    #[tokio::test]
    async fn health_check_port_rejects_oversized_headers() {
        let checks = start(unused_address());
        let port = free_port();
        checks.set(check(port, 1), true);
        until(port, "200").await;
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let request = format!("GET / HTTP/1.1\r\nHost: node\r\nPadding: {}\r\n\r\n", "x".repeat(64 << 10));
        let mut response = String::new();
        // The server closes the connection with unread data, so the client may see only a reset.
        let _reset = stream.write_all(request.as_bytes()).await;
        let _reset = stream.read_to_string(&mut response).await;
        assert!(response.is_empty() || response.starts_with("HTTP/1.1 431"), "{response}");
    }

    #[tokio::test]
    async fn health_check_port_is_bound_after_other_process_releases_it() {
        let other = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let port = other.local_addr().unwrap().port();
        assert_eq!(listen(port).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        let checks = start(unused_address());
        checks.set(check(port, 1), true);
        drop(other);
        until(port, "200").await;
    }

    #[tokio::test]
    async fn health_check_ports_are_not_bound_while_kube_proxy_runs() {
        let kube_proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let checks = start(kube_proxy.local_addr().unwrap());
        let port = free_port();
        checks.set(check(port, 1), true);
        // The task decides immediately after it has connected to kube-proxy.
        kube_proxy.accept().await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(get(port).await.is_err());
        drop(kube_proxy);
        until(port, "200").await;
    }
}
