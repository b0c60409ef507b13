//! Accepts connections from untrusted HTTP clients, with limits that protect the agent's file descriptors and memory.

use std::{
    collections::BTreeMap,
    io,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use axum::Router;
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tracing::debug;

/// Maximum number of concurrent connections to a metrics port.
pub(crate) const MAX_CONNECTIONS: usize = 32;
/// Maximum lifetime of a connection, from accept to the end of the response.
pub(crate) const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size in bytes of a connection's read buffer, and therefore of a request's headers. hyper's default is about
/// 400 KiB. A ServiceAccount token has less than 2 KiB.
const MAX_BUFFER_BYTES: usize = 16 << 10;

/// Serves `app` forever. A connection is closed immediately if `slots` has no room for it, and otherwise after `time`
/// at the latest. `secure` wraps each accepted stream, for example in TLS.
pub(crate) async fn serve<S, F>(
    listener: TcpListener,
    app: Router,
    slots: Slots,
    time: Duration,
    secure: impl Fn(TcpStream) -> F,
) -> !
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = io::Result<S>> + Send + 'static,
{
    loop {
        let (stream, caller) = match listener.accept().await {
            Ok(accepted) => accepted,
            // For example, a connection that was reset before it was accepted.
            Err(error) => {
                debug!("cannot accept an HTTP connection: {error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let Some(slot) = slots.admit(caller.ip()) else { continue };
        let (stream, app) = (secure(stream), app.clone());
        tokio::spawn(async move {
            let exchange = async {
                let mut http = hyper::server::conn::http1::Builder::new();
                http.keep_alive(false).max_buf_size(MAX_BUFFER_BYTES);
                let stream = TokioIo::new(stream.await?);
                http.serve_connection(stream, TowerToHyperService::new(app)).await?;
                anyhow::Ok(())
            };
            match timeout(time, exchange).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => debug!(%caller, "HTTP request failed: {error}"),
                Err(_) => debug!(%caller, "HTTP request timed out"),
            }
            drop(slot);
        });
    }
}

/// A limit on concurrent connections. Clones share it, so one limit can cover several listeners.
#[derive(Debug, Clone)]
pub(crate) struct Slots {
    max_total: usize,
    max_per_ip: usize,
    /// Number of open connections per client IP.
    open: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
}

/// A connection slot held by a client. Dropping it releases the slot.
struct Slot(Slots, IpAddr);

impl Slots {
    /// Allows `max_total` concurrent connections, of which one client IP may hold `max_per_ip`.
    pub(crate) fn new(max_total: usize, max_per_ip: usize) -> Self {
        Self { max_total, max_per_ip, open: Arc::default() }
    }

    fn admit(&self, caller: IpAddr) -> Option<Slot> {
        let mut all = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let has_room = all.values().sum::<usize>() < self.max_total;
        let own = all.get(&caller).copied().unwrap_or_default();
        (has_room && own < self.max_per_ip).then(|| {
            all.insert(caller, own + 1);
            Slot(self.clone(), caller)
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Self(slots, caller) = self;
        let mut all = slots.open.lock().unwrap_or_else(PoisonError::into_inner);
        match all.get_mut(caller) {
            Some(own) if *own > 1 => *own -= 1,
            _ => drop(all.remove(caller)),
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn per_client_connection_limit_does_not_block_other_clients() {
        let slots = Slots::new(MAX_CONNECTIONS, 4);
        let [busy_client, other] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
        let mut places: Vec<Slot> = std::iter::from_fn(|| slots.admit(busy_client)).take(100).collect();
        assert_eq!(places.len(), 4);
        assert!(slots.admit(other).is_some());
        places.pop();
        assert!(slots.admit(busy_client).is_some());
    }

    #[tokio::test]
    async fn idle_connections_time_out() {
        const TIMEOUT: Duration = Duration::from_secs(1);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let app = Router::new().route("/", get(|| async { "here" }));
        let slots = Slots::new(MAX_CONNECTIONS, MAX_CONNECTIONS);
        tokio::spawn(async move { serve(listener, app, slots, TIMEOUT, |stream| async { Ok(stream) }).await });
        let (mut silent, started) = (Vec::new(), std::time::Instant::now());
        for _ in 0..MAX_CONNECTIONS {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        let request = async || {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let mut answer = String::new();
            // A rejected client may see a reset.
            let _reset = stream.write_all(b"GET / HTTP/1.1\r\nHost: here\r\n\r\n").await;
            let _reset = stream.read_to_string(&mut answer).await;
            answer
        };
        // On a stalled machine, the idle connections may have timed out already.
        assert!(request().await.is_empty() || started.elapsed() >= TIMEOUT, "a connection exceeded the limit");
        // Idle connections time out and release their slots.
        let mut end = [0];
        assert!(matches!(silent[0].read(&mut end).await, Ok(0) | Err(_)));
        while !request().await.ends_with("here") {
            assert!(started.elapsed() < 30 * TIMEOUT, "no connection slot was released");
        }
    }
}
