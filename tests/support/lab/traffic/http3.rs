//! An HTTP/3 client and its servers. They share the calling thread, and only their sockets are in the lab's namespaces.

use std::{
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use axum::http;
use bytes::{Buf, Bytes};
use futures::future::try_join_all;
use quinn::{
    Endpoint, EndpointConfig, TokioRuntime,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
    rustls::{self, pki_types::PrivateKeyDer},
};
use tokio::time::timeout;

use super::{Response, block_on, quic::Transport};
use crate::support::lab::Namespace;

/// The UDP port on which pods serve HTTP/3.
pub const HTTP3_PORT: u16 = 8443;
const HOST: &str = "web.example";
/// Maximum time for the handshake or one request, including retransmissions.
const TIMEOUT: Duration = Duration::from_secs(25);
/// Length of a response body in bytes. It takes several full-size datagrams.
const BODY_LEN: usize = 20_000;

/// The client's end of one HTTP/3 connection.
pub struct Http3Client(h3::client::SendRequest<Transport, Bytes>);

impl std::fmt::Debug for Http3Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Http3Client").finish_non_exhaustive()
    }
}

impl Http3Client {
    /// Sends one request on the connection.
    pub async fn get(&mut self) -> anyhow::Result<Response> {
        let exchange = async {
            let mut stream = self.0.send_request(http::Request::get(format!("https://{HOST}/")).body(())?).await?;
            stream.finish().await?;
            let status = stream.recv_response().await?.status();
            let mut body = Vec::new();
            while let Some(mut chunk) = stream.recv_data().await? {
                body.extend(chunk.copy_to_bytes(chunk.remaining()));
            }
            ensure!(status.is_success() && body.len() == BODY_LEN, "status {status} with {} bytes", body.len());
            Response::parse(str::from_utf8(&body)?)
        };
        timeout(TIMEOUT, exchange).await.context("the HTTP/3 request timed out")?
    }
}

/// Starts an HTTP/3 server in each of the `pods`, and runs `work` with one connection from `client` to `to`. The client
/// never reconnects.
pub fn with_http3(
    pods: &[(String, Namespace)],
    client: &Namespace,
    to: SocketAddr,
    work: impl AsyncFnOnce(Http3Client) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (server_config, client_config) = configs()?;
    let bind = |namespace: &Namespace, port: u16, server: Option<quinn::ServerConfig>| {
        let socket = namespace.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))?;
        Endpoint::new(EndpointConfig::default(), server, socket, Arc::new(TokioRuntime))
    };
    block_on(async {
        let mut servers = Vec::new();
        for (name, namespace) in pods {
            servers.push(serve(name, bind(namespace, HTTP3_PORT, Some(server_config.clone()))?));
        }
        let endpoint = bind(client, 0, None)?;
        let session = async {
            let connecting = endpoint.connect_with(client_config, to, HOST)?;
            let connection = timeout(TIMEOUT, connecting).await.context("the QUIC handshake timed out")??;
            let (mut driver, requests) = h3::client::new(Transport::new(connection)).await?;
            tokio::select! {
                biased;
                result = work(Http3Client(requests)) => result,
                error = driver.wait_idle() => bail!("the HTTP/3 connection to {to} was closed: {error}"),
            }
        };
        tokio::select! {
            biased;
            result = session => result,
            result = try_join_all(servers) => result.map(drop),
        }
    })?
}

/// Accepts one connection and answers its requests with the pod's name and the client's address.
async fn serve(pod: &str, endpoint: Endpoint) -> anyhow::Result<()> {
    let connection = endpoint.accept().await.context("the QUIC endpoint was closed")?.await?;
    let mut server = h3::server::Connection::<_, Bytes>::new(Transport::new(connection.clone())).await?;
    while let Some(request) = server.accept().await? {
        let (_, mut stream) = request.resolve_request().await?;
        // Dropping a stream before its end would send STOP_SENDING.
        while stream.recv_data().await?.is_some() {}
        let body = format!("pod={pod} client={}", connection.remote_address());
        stream.send_response(http::Response::new(())).await?;
        stream.send_data(format!("{body:BODY_LEN$}").into()).await?;
        stream.finish().await?;
    }
    bail!("the client closed its HTTP/3 connection to {pod}")
}

/// Returns a server configuration with a self-signed certificate, and a client configuration that trusts it.
fn configs() -> anyhow::Result<(quinn::ServerConfig, quinn::ClientConfig)> {
    let certified = rcgen::generate_simple_self_signed([HOST.to_owned()])?;
    let key = PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certified.cert.der().clone())?;
    let mut server =
        rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(vec![certified.cert.into()], key)?;
    let mut client = rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    (server.alpn_protocols, client.alpn_protocols) = (vec![b"h3".to_vec()], vec![b"h3".to_vec()]);
    Ok((
        quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(server)?)),
        quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(client)?)),
    ))
}
