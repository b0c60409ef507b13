//! The server that runs in each pod, on one TCP and UDP port. A TCP client's first line selects the behaviour:
//!
//! - `GET / HTTP/1.0`: returns the pod's name and the client's address (`pod=p1-1 client=10.25.150.101:4711`).
//! - `GET /bytes/N HTTP/1.1`: returns N bytes of the `super::bulk` stream.
//! - `PUT /sink HTTP/1.1`: returns the SHA-256 of the request body.
//! - `ECHO`: sends a line with the pod's name, then echoes every byte.
//! - `TELL N`: sends a line with the pod's name, then an 8-byte sequence number every N ms.
//! - `TAKE`: discards all input, then closes the connection.
//! - `GIVE`: sends zeros until the client disconnects.
//!
//! A UDP datagram is echoed, prefixed with the pod's name and the sender's address. The exceptions are [`COUNTED`],
//! [`COUNT_QUERY`] and [`TFTP_READ`].

use std::{
    collections::HashMap,
    io::{BufRead, BufReader, Read, Write},
    net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::Arc,
    time::Duration,
};

use anyhow::Context;

use super::{bulk, udp::enlarge_receive_buffer};
use crate::support::{
    lab::{Namespace, Process, RunId},
    wait::wait_until,
};

/// A datagram that the server counts, but does not answer.
pub const COUNTED: &[u8] = b"COUNT";
/// A datagram that requests the number of [`COUNTED`] datagrams from its source, in decimal.
pub const COUNT_QUERY: &[u8] = b"COUNT?";
/// A TFTP read request (RFC 1350). The server sends an empty file from a new port.
pub const TFTP_READ: &[u8] = b"\0\x01file\0octet\0";

/// Starts the server as a process in `machine`, and waits until it is listening.
pub fn start(run: RunId, machine: &Namespace, name: &str, port: u16) -> anyhow::Result<Process> {
    let mut command = machine.command("/proc/self/exe");
    command.args(["pod", "--name", name, "--port", &port.to_string()]);
    let mut server = Process::start(run, name, command)?;
    wait_until(&format!("{name} serves"), Duration::from_secs(10), || {
        anyhow::ensure!(server.ended()?.is_none(), "its server exited: {}", server.log());
        Ok(server.log().contains("serving").then_some(()))
    })?;
    Ok(server)
}

/// Serves TCP and UDP on `port` until the process is killed.
pub fn serve(name: &str, port: u16) -> anyhow::Result<()> {
    let name: Arc<str> = name.into();
    // Both families.
    let udp = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)).context("binding UDP")?;
    enlarge_receive_buffer(&udp);
    let tcp = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).context("binding TCP")?;
    let udp_name = Arc::clone(&name);
    std::thread::spawn(move || serve_udp(&udp_name, &udp));
    println!("serving");
    serve_listener(&name, &tcp)
}

/// Serves the connections of a TCP listener until the process is killed.
pub fn serve_listener(name: &Arc<str>, tcp: &TcpListener) -> anyhow::Result<()> {
    for stream in tcp.incoming() {
        let Ok(stream) = stream else { continue };
        let name = Arc::clone(name);
        // A client that disconnects is not a server error.
        std::thread::Builder::new()
            .stack_size(256 * 1024)
            .spawn(move || drop(serve_tcp(&name, &stream)))
            .context("a thread for a connection")?;
    }
    Ok(())
}

fn serve_udp(name: &str, socket: &UdpSocket) {
    let mut buffer = vec![0; 65_536];
    let mut counts: HashMap<SocketAddr, u64> = HashMap::new();
    while let Ok((length, client)) = socket.recv_from(&mut buffer) {
        let _ = match &buffer[..length] {
            COUNTED => {
                *counts.entry(client).or_default() += 1;
                continue;
            }
            COUNT_QUERY => socket.send_to(counts.get(&client).unwrap_or(&0).to_string().as_bytes(), client),
            TFTP_READ => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).and_then(|new| new.send_to(&[0, 3, 0, 1], client)),
            payload => socket.send_to(&[format!("{name} {} ", plain(client)).as_bytes(), payload].concat(), client),
        };
    }
}

fn serve_tcp(name: &str, stream: &TcpStream) -> anyhow::Result<()> {
    stream.set_nodelay(true)?;
    let client = plain(stream.peer_addr()?);
    let mut reader = BufReader::with_capacity(1 << 16, stream);
    let mut line = String::new();
    reader.read_line(&mut line)?;
    match line.trim() {
        "ECHO" => return echo(name, &mut reader, stream),
        "TAKE" => return take(&mut reader),
        "GIVE" => return give(stream),
        other => {
            if let Some(pace) = other.strip_prefix("TELL ") {
                return tell(name, stream, Duration::from_millis(pace.parse()?));
            }
        }
    }
    let mut length = 0;
    loop {
        let mut header = String::new();
        if reader.read_line(&mut header)? == 0 || header.trim().is_empty() {
            break;
        }
        if let Some((key, value)) = header.split_once(':')
            && key.eq_ignore_ascii_case("content-length")
        {
            length = value.trim().parse()?;
        }
    }
    let path = line.split(' ').nth(1).unwrap_or("/");
    if let Some(count) = path.strip_prefix("/bytes/") {
        let count = count.parse()?;
        head(stream, count)?;
        return Ok(bulk::write_stream(stream, count)?);
    }
    let body = if path == "/sink" { format!("{}\n", bulk::hash(&mut reader.take(length))?) } else { who(name, client) };
    head(stream, body.len() as u64)?;
    Ok((&*stream).write_all(body.as_bytes())?)
}

/// Converts an IPv4-mapped client address to IPv4.
fn plain(client: SocketAddr) -> SocketAddr {
    SocketAddr::new(client.ip().to_canonical(), client.port())
}

fn who(name: &str, client: SocketAddr) -> String {
    format!("pod={name} client={client}\n")
}

fn head(mut stream: &TcpStream, length: u64) -> std::io::Result<()> {
    write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n")
}

fn echo(name: &str, reader: &mut impl Read, mut stream: &TcpStream) -> anyhow::Result<()> {
    writeln!(stream, "{name}")?;
    let mut buffer = [0; 4096];
    loop {
        let length = reader.read(&mut buffer)?;
        if length == 0 {
            return Ok(());
        }
        stream.write_all(&buffer[..length])?;
    }
}

fn tell(name: &str, mut stream: &TcpStream, pace: Duration) -> anyhow::Result<()> {
    writeln!(stream, "{name}")?;
    for number in 0_u64.. {
        stream.write_all(&number.to_be_bytes())?;
        std::thread::sleep(pace);
    }
    Ok(())
}

fn take(reader: &mut impl Read) -> anyhow::Result<()> {
    let mut block = vec![0; 1 << 16];
    while reader.read(&mut block)? > 0 {}
    Ok(())
}

fn give(mut stream: &TcpStream) -> anyhow::Result<()> {
    let block = vec![0; 1 << 16];
    loop {
        stream.write_all(&block)?;
    }
}
