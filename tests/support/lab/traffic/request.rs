use std::{
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
    os::fd::AsRawFd,
    time::Duration,
};

use anyhow::Context;
use socket2::{Domain, Socket, Type};

use super::STALL_ALLOWANCE;
use crate::support::lab::Namespace;

/// A pod's response to `GET /`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Response {
    pub pod: String,
    /// The client's source address and port, as seen by the pod.
    pub client: SocketAddr,
}

impl Response {
    /// Parses a response body of the form `pod=… client=…`.
    pub(super) fn parse(body: &str) -> anyhow::Result<Self> {
        let field = |key: &str| body.split_whitespace().find_map(|w| w.strip_prefix(key));
        Ok(Self {
            pod: field("pod=").with_context(|| format!("no pod in {body:?}"))?.to_owned(),
            client: field("client=").with_context(|| format!("no client in {body:?}"))?.parse()?,
        })
    }
}

/// Sends one request on a new connection. `timeout` applies to connecting, and to the response. The server gets more
/// time to respond if its kernel has acknowledged the request without any retransmission.
pub fn fetch(from: &Namespace, to: SocketAddr, timeout: Duration) -> anyhow::Result<Response> {
    from.run(|| {
        let stream = TcpStream::connect_timeout(&to, timeout).with_context(|| format!("connecting to {to}"))?;
        http_get(stream, timeout).with_context(|| format!("asking {to}"))
    })
}

/// Sends one request on a new connection from `source`. Port 0 selects an ephemeral port.
pub fn fetch_as(from: &Namespace, source: SocketAddr, to: SocketAddr, timeout: Duration) -> anyhow::Result<Response> {
    from.run(|| http_get(connect_as(source, to, timeout)?, timeout).with_context(|| format!("asking {to} as {source}")))
}

/// Opens a TCP connection from `source`, in the calling thread's network namespace. Other connections may use the same
/// source address and port.
pub fn connect_as(source: SocketAddr, to: SocketAddr, timeout: Duration) -> anyhow::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&source.into()).with_context(|| format!("binding {source}"))?;
    socket.connect_timeout(&to.into(), timeout).with_context(|| format!("connecting to {to} as {source}"))?;
    Ok(socket.into())
}

fn http_get(mut stream: TcpStream, timeout: Duration) -> anyhow::Result<Response> {
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut text = Vec::new();
    if let Err(error) = stream.read_to_end(&mut text) {
        if error.kind() != ErrorKind::WouldBlock || !is_delivered_without_loss(&stream) {
            return Err(error.into());
        }
        stream.set_read_timeout(Some(STALL_ALLOWANCE))?;
        stream.read_to_end(&mut text)?;
    }
    Response::parse(&String::from_utf8_lossy(&text))
}

/// Whether the server's kernel has acknowledged everything that was sent, without any retransmission.
pub(super) fn is_delivered_without_loss(stream: &impl AsRawFd) -> bool {
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: all zeros is a valid `tcp_info`, and the kernel writes at most `length` bytes to it.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let to = (&raw mut info).cast();
        libc::getsockopt(stream.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, to, &raw mut length) == 0
            && info.tcpi_unacked == 0
            && info.tcpi_total_retrans == 0
    }
}
