//! Polls the health endpoints of kube-proxy, Cilium's agent and Cilium's Envoy on this node.
//!
//! All serve `GET /healthz`, with status 200 if they are healthy. Otherwise, kube-proxy responds with 503
//! (Kubernetes, `pkg/proxy/healthcheck/proxy_health.go`), and Cilium with a 5xx status (the endpoint that the probes in
//! its Helm chart use). In an IPv6-only cluster, Cilium listens on `::1` only.
//!
//! kube-proxy also responds with 200 before it has written any rules (`SyncLoop` in `pkg/proxy/iptables/proxier.go`).
//! Only its metrics show that the first sync has finished.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use announcer_core::state::{ProxyHealth, ProxyProbes};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::watch,
    time::{Instant, timeout},
};

/// Default port of kube-proxy's health endpoint (`healthzBindAddress`).
pub(crate) const KUBE_PROXY_PORT: u16 = 10_256;
/// Default port of kube-proxy's metrics (`metricsBindAddress`).
const KUBE_PROXY_METRICS_PORT: u16 = 10_249;
/// The Unix time of kube-proxy's last successful sync. Before the first one, the metric is 0 or has no sample.
const LAST_SYNC_METRIC: &str = "kubeproxy_sync_proxy_rules_last_timestamp_seconds";
/// Maximum time after the agent's start for which kube-proxy is expected to open its port and finish its first sync.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);
/// Default port of the Cilium agent's health endpoint (`agent-health-port`).
const CILIUM_PORT: u16 = 9_879;
/// Default port of the health endpoint of the DaemonSet `cilium-envoy` (`envoy.healthPort` in Cilium's chart).
const ENVOY_PORT: u16 = 9_878;
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Envoy rejects HTTP/1.0. Without the last header, Cilium reports itself as unhealthy during an API server
/// outage, although it forwards.
const REQUEST: &[u8] =
    b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nrequire-k8s-connectivity: false\r\n\r\n";
/// HTTP/1.0 rules out a chunked response.
const METRICS_REQUEST: &[u8] = b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n";
/// Maximum number of bytes to read of a response.
const MAX_RESPONSE_LEN: u64 = 1 << 20;

/// Handle to the task that polls the health endpoints. Dropping it stops the task.
#[derive(Debug)]
pub(crate) struct ProxyMonitor {
    cilium_port: watch::Sender<u16>,
    /// The results for the service proxy and for Envoy.
    probes: watch::Receiver<(ProxyProbes, Option<bool>)>,
}

impl ProxyMonitor {
    /// Starts the task. Must be called within a tokio runtime.
    pub(crate) fn start() -> Self {
        let (cilium_port, port) = watch::channel(CILIUM_PORT);
        let pending = ProxyHealth::Pending;
        let (results, probes) = watch::channel((ProxyProbes { kube_proxy: pending, cilium: pending }, None));
        tokio::spawn(run(port, results));
        Self { cilium_port, probes }
    }

    /// Sets the port of Cilium's health endpoint. `None` selects the default.
    pub(crate) fn set_cilium_port(&self, port: Option<u16>) {
        let port = port.unwrap_or(CILIUM_PORT);
        self.cilium_port.send_if_modified(|old| std::mem::replace(old, port) != port);
    }

    pub(crate) fn probes(&self) -> ProxyProbes {
        self.probes.borrow().0
    }

    /// Whether Envoy runs as a separate pod on this node, and is ready. `None` until there is a verdict.
    pub(crate) fn is_envoy_ready(&self) -> Option<bool> {
        self.probes.borrow().1
    }

    /// Waits until the result of [`Self::probes`] or [`Self::is_envoy_ready`] may have changed.
    pub(crate) async fn changed(&mut self) {
        if self.probes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn run(mut cilium_port: watch::Receiver<u16>, results: watch::Sender<(ProxyProbes, Option<bool>)>) {
    let mut startup = KubeProxyStartup { deadline: Instant::now() + STARTUP_TIMEOUT };
    let mut envoy_failures = 0_u8;
    loop {
        let port = *cilium_port.borrow_and_update();
        let (kube_proxy, cilium, envoy) = tokio::join!(probe(KUBE_PROXY_PORT), probe(port), probe(ENVOY_PORT));
        let kube_proxy = startup.refine(kube_proxy, KUBE_PROXY_METRICS_PORT).await;
        envoy_failures = if envoy == ProxyHealth::Healthy { 0 } else { envoy_failures.saturating_add(1) };
        let is_envoy_ready = match envoy_failures {
            0 => Some(true),
            // A single slow response must not change the Maglev table of every Gateway.
            1 => results.borrow().1,
            _ => Some(false),
        };
        let probes = (ProxyProbes { kube_proxy, cilium }, is_envoy_ready);
        results.send_if_modified(|old| std::mem::replace(old, probes) != probes);
        if let Ok(Err(_)) = timeout(POLL_INTERVAL, cilium_port.changed()).await {
            return;
        }
    }
}

/// The period in which kube-proxy may still be starting. It ends early with kube-proxy's first sync.
struct KubeProxyStartup {
    deadline: Instant,
}

impl KubeProxyStartup {
    /// Returns kube-proxy's health, given the result from its health endpoint.
    async fn refine(&mut self, health: ProxyHealth, metrics_port: u16) -> ProxyHealth {
        match health {
            _ if Instant::now() >= self.deadline => health,
            ProxyHealth::Unknown => ProxyHealth::Absent,
            ProxyHealth::Healthy => {
                if is_before_first_sync(&fetch(metrics_port, METRICS_REQUEST).await) {
                    return ProxyHealth::Unhealthy;
                }
                self.deadline = Instant::now();
                health
            }
            _ => health,
        }
    }
}

/// Whether `response` has all of kube-proxy's metrics, and they show no successful sync.
fn is_before_first_sync(response: &[u8]) -> bool {
    let text = String::from_utf8_lossy(response);
    let is_sync = |line: &str| {
        let value = line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok());
        line.starts_with(LAST_SYNC_METRIC) && value.is_some_and(|seconds| seconds > 0.0)
    };
    (response.len() as u64) < MAX_RESPONSE_LEN
        && text.lines().any(|line| line.starts_with("kubeproxy_"))
        && !text.lines().any(is_sync)
}

async fn probe(port: u16) -> ProxyHealth {
    let response = fetch(port, REQUEST).await;
    let status = response.strip_prefix(b"HTTP/").and_then(|line| line.split(|byte| *byte == b' ').nth(1));
    match status {
        Some([b'2', _, _]) => ProxyHealth::Healthy,
        Some([b'5', _, _]) => ProxyHealth::Unhealthy,
        _ => ProxyHealth::Unknown,
    }
}

/// Returns the response to `request`, which is empty if the request fails or times out.
async fn fetch(port: u16, request: &[u8]) -> Vec<u8> {
    timeout(REQUEST_TIMEOUT, get(port, request)).await.ok().and_then(Result::ok).unwrap_or_default()
}

async fn get(port: u16, request: &[u8]) -> io::Result<Vec<u8>> {
    let addresses = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()].map(|ip| SocketAddr::new(ip, port));
    let mut stream = TcpStream::connect(addresses.as_slice()).await?;
    stream.write_all(request).await?;
    let mut response = Vec::new();
    stream.take(MAX_RESPONSE_LEN).read_to_end(&mut response).await?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn proxy_health_follows_http_status_of_endpoint() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        for (response, expected) in [
            ("HTTP/1.0 200 OK\r\n\r\n", ProxyHealth::Healthy),
            ("HTTP/1.1 503 Service Unavailable\r\n\r\n{}", ProxyHealth::Unhealthy),
            ("HTTP/1.0 404 Not Found\r\n\r\n", ProxyHealth::Unknown),
            ("", ProxyHealth::Unknown),
        ] {
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.read_exact(&mut [0; REQUEST.len()]).await.unwrap();
                stream.write_all(response.as_bytes()).await.unwrap();
            };
            assert_eq!(tokio::join!(probe(port), serve).0, expected, "{response:?}");
        }
        drop(listener);
        assert_eq!(probe(port).await, ProxyHealth::Unknown);
    }

    #[test]
    fn first_sync_is_pending_only_if_kube_proxy_metrics_lack_its_timestamp() {
        let other = "HTTP/1.0 200 OK\r\n\r\nkubeproxy_sync_proxy_rules_service_changes_total 0\n";
        for (response, expected) in [
            (other.to_owned(), true),
            (format!("{other}{LAST_SYNC_METRIC} 0\n"), true),
            (format!("{other}{LAST_SYNC_METRIC} 1.7983e+09\n"), false),
            (format!("{other}{LAST_SYNC_METRIC}{{ip_family=\"IPv6\"}} 1.7983e+09\n"), false),
            (other.repeat(20_000), false),
            ("HTTP/1.0 200 OK\r\n\r\ngo_goroutines 9\n".to_owned(), false),
            (String::new(), false),
        ] {
            assert_eq!(is_before_first_sync(response.as_bytes()), expected, "{response:.200}");
        }
    }

    #[tokio::test]
    async fn closed_kube_proxy_port_is_absent_only_during_startup() {
        // Nothing can listen on port 0, so the metrics are unavailable.
        let mut startup = KubeProxyStartup { deadline: Instant::now() + STARTUP_TIMEOUT };
        assert_eq!(startup.refine(ProxyHealth::Unknown, 0).await, ProxyHealth::Absent);
        assert_eq!(startup.refine(ProxyHealth::Healthy, 0).await, ProxyHealth::Healthy);
        assert_eq!(startup.refine(ProxyHealth::Unknown, 0).await, ProxyHealth::Unknown);
    }
}
