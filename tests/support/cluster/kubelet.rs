//! A stand-in for the kubelet's exec and log endpoints. It is not a kubelet: it manages no pods.
//!
//! The real API server authorizes each request and proxies it to the stand-in on the pod's node. The stand-in then runs
//! the real `announcer` command there. `tests/kubelets` covers real kubelets and the translation to SPDY.

use std::{
    fs,
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    os::fd::AsRawFd,
    process::{Child, Stdio},
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde_json::json;
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned, pki_types::PrivatePkcs8KeyDer};

use super::agent::Container;

const PORT: u16 = 10_250;
/// Interval between checks for a closed connection while a command prints nothing.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// RFC 6455, section 1.3.
const WEBSOCKET_GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// Channel numbers of Kubernetes' remote command protocol.
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;

type Connection = StreamOwned<ServerConnection, TcpStream>;

/// The stand-in on one node. It stops listening when it is dropped.
#[derive(Debug)]
pub(super) struct Kubelet {
    listener: TcpListener,
    thread: Option<JoinHandle<()>>,
}

impl Kubelet {
    pub(super) fn start(container: Container) -> anyhow::Result<Self> {
        let listener = container.namespace.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))?;
        // Without --kubelet-certificate-authority, the API server accepts any certificate.
        let identity = rcgen::generate_simple_self_signed(["kubelet".to_owned()])?;
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        let tls = ServerConfig::builder().with_no_client_auth();
        let tls = Arc::new(tls.with_single_cert(vec![identity.cert.der().clone()], key.into())?);
        let accepting = listener.try_clone()?;
        let thread = thread::spawn(move || {
            while let Ok((socket, _)) = accepting.accept() {
                let (container, tls) = (container.clone(), Arc::clone(&tls));
                // The client reports a failed request.
                thread::spawn(move || serve(&container, StreamOwned::new(ServerConnection::new(tls)?, socket)));
            }
        });
        Ok(Self { listener, thread: Some(thread) })
    }
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        // Shutting down a listening socket makes `accept` fail.
        let _ = nix::sys::socket::shutdown(self.listener.as_raw_fd(), nix::sys::socket::Shutdown::Both);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn serve(container: &Container, mut connection: Connection) -> anyhow::Result<()> {
    let lines = BufReader::new(&mut connection).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let target = head.first().and_then(|line| line.split(' ').nth(1)).context("no request line")?;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let values = |name: &str| -> Vec<String> {
        query.split('&').filter_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).map(percent_decoded).collect()
    };
    if path.starts_with("/exec/") {
        let header = |name: &str| {
            let found = head.iter().filter_map(|line| line.split_once(": ")).find(|it| it.0.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value).with_context(|| format!("no {name} header"))
        };
        let key = format!("{}{WEBSOCKET_GUID}", header("Sec-WebSocket-Key")?);
        let accept = BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, key.as_bytes()));
        write!(
            connection,
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Accept: {accept}\r\nSec-WebSocket-Protocol: v4.channel.k8s.io\r\n\r\n"
        )?;
        exec(container, &values("command"), &mut connection)?;
    } else {
        let (status, body) = if path.starts_with("/containerLogs/") && values("previous").is_empty() {
            ("200 OK", fs::read_to_string(&container.log)?)
        } else {
            ("400 Bad Request", "the stand-in serves only exec and the current log\n".to_owned())
        };
        let limit = values("tailLines").first().map_or(Ok(usize::MAX), |lines| lines.parse())?;
        let lines: Vec<&str> = body.split_inclusive('\n').collect();
        let body = lines[lines.len().saturating_sub(limit)..].concat();
        write!(connection, "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())?;
    }
    connection.conn.send_close_notify();
    connection.flush()?;
    // Closing with unread data would send a reset, which can discard the response.
    connection.sock.shutdown(Shutdown::Write)?;
    connection.sock.set_read_timeout(Some(Duration::from_secs(5)))?;
    Ok(io::copy(&mut connection.sock, &mut io::sink()).map(drop)?)
}

fn exec(container: &Container, command: &[String], connection: &mut Connection) -> anyhow::Result<()> {
    let Some(("announcer", arguments)) = command.split_first().map(|(program, rest)| (program.as_str(), rest)) else {
        bail!("the image contains only announcer, not {command:?}");
    };
    let mut command = container.command()?;
    let mut child =
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let relayed = relay(&mut child, connection);
    if relayed.is_err() {
        child.kill()?;
    }
    let code = child.wait()?.code().unwrap_or(137);
    relayed?;
    let status = match code {
        0 => json!({"status": "Success"}),
        _ => json!({"status": "Failure", "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]}}),
    };
    Ok(send(connection, STATUS, status.to_string().as_bytes())?)
}

/// Sends the output of `child` until it ends. Fails if the client disconnects.
fn relay(child: &mut Child, connection: &mut Connection) -> anyhow::Result<()> {
    let (sender, chunks) = mpsc::channel();
    let pipes: [(u8, Box<dyn Read + Send>); 2] = [
        (STDOUT, Box::new(child.stdout.take().context("no stdout")?)),
        (STDERR, Box::new(child.stderr.take().context("no stderr")?)),
    ];
    for (channel, mut pipe) in pipes {
        let sender = sender.clone();
        thread::spawn(move || {
            let mut buffer = [0; 16_384];
            while let Ok(length @ 1..) = pipe.read(&mut buffer) {
                let _ = sender.send((channel, buffer[..length].to_vec()));
            }
        });
    }
    drop(sender);
    connection.sock.set_read_timeout(Some(Duration::from_millis(1)))?;
    loop {
        match chunks.recv_timeout(POLL_INTERVAL) {
            Ok((channel, bytes)) => send(connection, channel, &bytes)?,
            Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(()),
            Err(mpsc::RecvTimeoutError::Timeout) => match connection.read(&mut [0; 256]) {
                Ok(1..) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                _ => bail!("the client disconnected"),
            },
        }
    }
}

/// Sends a binary WebSocket frame (RFC 6455, section 5.2) with the channel number and `bytes`.
fn send(connection: &mut Connection, channel: u8, bytes: &[u8]) -> io::Result<()> {
    let header = match u16::try_from(bytes.len() + 1).map_err(io::Error::other)?.to_be_bytes() {
        [0, short @ ..126] => vec![0x82, short, channel],
        [high, low] => vec![0x82, 126, high, low, channel],
    };
    connection.write_all(&[&header, bytes].concat())?;
    connection.flush()
}

/// Decodes a value of a URL's query.
fn percent_decoded(value: &str) -> String {
    let value = value.replace('+', " ");
    let mut parts = value.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(2)) {
        bytes.extend(u8::from_str_radix(digits, 16).into_iter().chain(rest.bytes()));
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
