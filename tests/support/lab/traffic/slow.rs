//! HTTP requests that stay in progress until the test completes them.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use socket2::{Domain, Socket, Type};

use super::{Stop, StopGuard};
use crate::support::{
    lab::{Namespace, Nginx},
    wait::wait_for,
};

const TIMEOUT: Duration = Duration::from_secs(20);
/// The client reads up to this many bytes in each [`READ_INTERVAL`], so the file lasts for at least 50 s.
const READ_SIZE: usize = 2 << 10;
const READ_INTERVAL: Duration = Duration::from_millis(50);
const RECEIVE_BUFFER_SIZE: usize = 8 << 10;
/// More bytes than the client's and the server's socket buffers hold together. A client that reads this many has
/// exchanged packets with a running nginx.
const PROGRESS_SIZE: usize = 64 << 10;

/// A download from [`Nginx`] that the client reads slowly, so that TCP flow control keeps the request in progress.
#[derive(Debug)]
pub struct SlowRequest {
    /// The name of the pod that serves the request.
    pub pod: String,
    client: SocketAddr,
    /// The client reads at full speed once this guard is dropped.
    throttle: Option<StopGuard>,
    progress: Arc<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Number of bytes of the response body that the client has read.
    received: AtomicUsize,
    outcome: OnceLock<anyhow::Result<()>>,
}

impl SlowRequest {
    /// Sends the request on a new connection, and waits for the response header.
    pub fn start(from: &Namespace, to: SocketAddr) -> anyhow::Result<Self> {
        let socket = from.run(|| Socket::new(Domain::for_address(to), Type::STREAM, None))?;
        socket.set_recv_buffer_size(RECEIVE_BUFFER_SIZE)?;
        socket.connect_timeout(&to.into(), TIMEOUT).with_context(|| format!("connecting to {to}"))?;
        let mut stream = TcpStream::from(socket);
        let client = stream.local_addr()?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"GET /large HTTP/1.0\r\n\r\n")?;
        let mut reader = BufReader::with_capacity(READ_SIZE, stream);
        let mut header = String::new();
        while !header.ends_with("\r\n\r\n") {
            ensure!(reader.read_line(&mut header)? > 0, "the response header is incomplete: {header:?}");
        }
        let pod = header.lines().find_map(|line| line.strip_prefix("X-Pod: "));
        let pod = pod.with_context(|| format!("the response names no pod: {header:?}"))?.to_owned();

        let (throttle, progress) = (StopGuard::default(), Arc::new(Progress::default()));
        let (unthrottled, shared) = (throttle.signal(), Arc::clone(&progress));
        thread::spawn(move || {
            let _ = shared.outcome.set(read_body(reader, &unthrottled, &shared.received));
        });
        Ok(Self { pod, client, throttle: Some(throttle), progress })
    }

    fn received(&self) -> usize {
        self.progress.received.load(Ordering::Relaxed)
    }

    /// Returns whether the client has read the whole response, or the error if the request has failed.
    fn is_complete(&self) -> anyhow::Result<bool> {
        match self.progress.outcome.get() {
            Some(Err(error)) => bail!("{self} failed: {error:#}"),
            outcome => Ok(outcome.is_some()),
        }
    }

    fn has_ended(&self) -> bool {
        self.progress.outcome.get().is_some()
    }

    /// Waits until each request has received new data from its pod.
    ///
    /// # Errors
    /// Fails if a request fails or stalls, or is no longer in progress.
    pub fn wait_progress(requests: &[Self]) -> anyhow::Result<()> {
        let targets: Vec<usize> = requests.iter().map(|request| request.received() + PROGRESS_SIZE).collect();
        for (request, target) in requests.iter().zip(targets) {
            wait_for(&format!("{request} receives more data"), TIMEOUT, || {
                Ok(request.received() >= target || request.has_ended())
            })?;
            ensure!(!request.is_complete()?, "{request} completed before the test was done with it");
        }
        Ok(())
    }

    /// Reads the rest of each response at full speed.
    ///
    /// # Errors
    /// Fails if a request fails or stalls, or its response is truncated.
    pub fn complete(mut requests: Vec<Self>) -> anyhow::Result<()> {
        for request in &mut requests {
            drop(request.throttle.take());
        }
        for request in &requests {
            wait_for(&format!("{request} completes"), TIMEOUT, || Ok(request.has_ended()))?;
            request.is_complete()?;
        }
        Ok(())
    }
}

impl std::fmt::Display for SlowRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the request from {} to {} (at byte {})", self.client, self.pod, self.received())
    }
}

fn read_body(mut reader: impl Read, unthrottled: &Stop, received: &AtomicUsize) -> anyhow::Result<()> {
    let mut buffer = vec![0; PROGRESS_SIZE];
    loop {
        let limit = if unthrottled.is_set() {
            buffer.len()
        } else {
            thread::sleep(READ_INTERVAL);
            READ_SIZE
        };
        let length = reader.read(&mut buffer[..limit])?;
        let total = received.fetch_add(length, Ordering::Relaxed) + length;
        if length == 0 {
            ensure!(total == Nginx::FILE_SIZE, "the response has {total} of {} bytes", Nginx::FILE_SIZE);
            return Ok(());
        }
    }
}
