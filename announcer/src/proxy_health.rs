//! Polls the health endpoints of kube-proxy and of Cilium's agent on this node.
//!
//! Both serve `GET /healthz`, with status 200 if they are healthy. Otherwise, kube-proxy responds with 503
//! (Kubernetes, `pkg/proxy/healthcheck/proxy_health.go`), and Cilium with a 5xx status (the endpoint that the probes in
//! its Helm chart use). In an IPv6-only cluster, Cilium listens on `::1` only.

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
    time::timeout,
};

/// Default port of kube-proxy's health endpoint (`healthzBindAddress`).
pub(crate) const KUBE_PROXY_PORT: u16 = 10_256;
/// Default port of the Cilium agent's health endpoint (`agent-health-port`).
const CILIUM_PORT: u16 = 9_879;
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Without the last header, Cilium reports itself as unhealthy during an API server outage, although it forwards.
const REQUEST: &[u8] = b"GET /healthz HTTP/1.0\r\nHost: localhost\r\nrequire-k8s-connectivity: false\r\n\r\n";
/// Maximum number of bytes to read of a response.
const MAX_RESPONSE_LEN: u64 = 4_096;

/// Handle to the task that polls the health endpoints. Dropping it stops the task.
#[derive(Debug)]
pub(crate) struct ProxyMonitor {
    cilium_port: watch::Sender<u16>,
    probes: watch::Receiver<ProxyProbes>,
}

impl ProxyMonitor {
    /// Starts the task. Must be called within a tokio runtime.
    pub(crate) fn start() -> Self {
        let (cilium_port, port) = watch::channel(CILIUM_PORT);
        let (results, probes) =
            watch::channel(ProxyProbes { kube_proxy: ProxyHealth::Pending, cilium: ProxyHealth::Pending });
        tokio::spawn(run(port, results));
        Self { cilium_port, probes }
    }

    /// Sets the port of Cilium's health endpoint. `None` selects the default.
    pub(crate) fn set_cilium_port(&self, port: Option<u16>) {
        let port = port.unwrap_or(CILIUM_PORT);
        self.cilium_port.send_if_modified(|old| std::mem::replace(old, port) != port);
    }

    pub(crate) fn probes(&self) -> ProxyProbes {
        *self.probes.borrow()
    }

    /// Waits until the result of [`Self::probes`] changes.
    pub(crate) async fn changed(&mut self) {
        if self.probes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn run(mut cilium_port: watch::Receiver<u16>, results: watch::Sender<ProxyProbes>) {
    loop {
        let port = *cilium_port.borrow_and_update();
        let (kube_proxy, cilium) = tokio::join!(probe(KUBE_PROXY_PORT), probe(port));
        let probes = ProxyProbes { kube_proxy, cilium };
        results.send_if_modified(|old| std::mem::replace(old, probes) != probes);
        if let Ok(Err(_)) = timeout(POLL_INTERVAL, cilium_port.changed()).await {
            return;
        }
    }
}

async fn probe(port: u16) -> ProxyHealth {
    let response = timeout(REQUEST_TIMEOUT, get(port)).await.ok().and_then(Result::ok).unwrap_or_default();
    let status = response.strip_prefix(b"HTTP/").and_then(|line| line.split(|byte| *byte == b' ').nth(1));
    match status {
        Some([b'2', _, _]) => ProxyHealth::Healthy,
        Some([b'5', _, _]) => ProxyHealth::Unhealthy,
        _ => ProxyHealth::Unknown,
    }
}

async fn get(port: u16) -> io::Result<Vec<u8>> {
    let addresses = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()].map(|ip| SocketAddr::new(ip, port));
    let mut stream = TcpStream::connect(addresses.as_slice()).await?;
    stream.write_all(REQUEST).await?;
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
}
