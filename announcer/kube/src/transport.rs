//! The HTTP transport to the API server: TCP keepalive, proxies, TLS and authentication.
//!
//! kube's default transport has no setting for TCP keepalive. Without keepalive, a watch whose API server has lost
//! power looks like a watch without changes.

use std::time::Duration;

use http::{Request, Response, Uri};
use hyper::{
    body::Incoming,
    rt::{Read, Write},
};
use hyper_timeout::TimeoutConnector;
use hyper_util::{
    client::{
        legacy::{
            Client,
            connect::{
                Connection, HttpConnector,
                proxy::{SocksV5, Tunnel},
            },
        },
        proxy::matcher::{Intercept, Matcher},
    },
    rt::TokioExecutor,
};
use kube::{
    Config,
    client::{Body, ConfigExt, retry::RetryPolicy},
};
use tower::{
    BoxError, Service, ServiceBuilder, ServiceExt,
    util::{BoxCloneService, BoxService},
};

use super::repair::{self, RepairedBody};

/// Timeout for opening a connection, including the handshakes with the proxy and of TLS.
///
/// The timeout is short because SYN retransmissions back off exponentially. After an outage, a new attempt therefore
/// connects sooner than one that is still pending.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection is idle before the first keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(4);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of unanswered keepalive probes after which the kernel closes the connection.
const KEEPALIVE_PROBES: u32 = 5;

type HttpClient = BoxCloneService<Request<Body>, Response<Incoming>, BoxError>;

/// Builds the service that sends a client's requests. It opens connections on demand, and [repairs](repair) the
/// responses.
///
/// # Errors
/// Fails if the credentials, the TLS settings or the proxy URL in `config` are invalid.
pub(super) fn build(config: &Config) -> kube::Result<BoxService<Request<Body>, Response<RepairedBody>, BoxError>> {
    let auth = config.auth_layer()?;
    let client = match &config.proxy_url {
        Some(url) => proxied_client(config, url)?,
        None => http_client(config, tcp())?,
    };
    let layers = ServiceBuilder::new()
        .map_response(repair::response)
        .layer(config.base_uri_layer())
        .retry(RetryPolicy::server_retry())
        .option_layer(auth)
        .layer(config.extra_headers_layer()?);
    Ok(layers.service(client).boxed())
}

/// Returns a connector whose connections fail if the peer stops acknowledging.
///
/// An idle connection fails 9 s after the last segment from the peer. Sending a request restarts that timeout once, so
/// a dead peer is detected within 18 s.
fn tcp() -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_keepalive(Some(KEEPALIVE_IDLE));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_retries(Some(KEEPALIVE_PROBES));
    // No probes are sent while data is unacknowledged, and Linux retransmits for 15 minutes by default (tcp(7)).
    #[cfg(target_os = "linux")]
    tcp.set_tcp_user_timeout(Some(KEEPALIVE_IDLE + KEEPALIVE_INTERVAL * KEEPALIVE_PROBES));
    tcp
}

/// Builds a client that connects through the proxy at `url`, with the credentials in that URL.
fn proxied_client(config: &Config, url: &Uri) -> kube::Result<HttpClient> {
    let proxy = Matcher::builder().all(url.to_string()).build().intercept(&config.cluster_url);
    match (url.scheme_str(), proxy) {
        (Some("http"), Some(proxy)) => http_client(config, tunnel(&proxy, tcp())),
        (Some("https"), Some(proxy)) => {
            http_client(config, tunnel(&proxy, config.rustls_https_connector_with_connector(tcp())?))
        }
        (Some("socks5"), Some(proxy)) => http_client(config, socks(&proxy)),
        _ => Err(kube::Error::ProxyProtocolUnsupported { proxy_url: Box::new(url.clone()) }),
    }
}

fn tunnel<C>(proxy: &Intercept, connector: C) -> Tunnel<C> {
    let tunnel = Tunnel::new(proxy.uri().clone(), connector);
    match proxy.basic_auth() {
        Some(header) => tunnel.with_auth(header.clone()),
        None => tunnel,
    }
}

fn socks(proxy: &Intercept) -> SocksV5<HttpConnector> {
    let socks = SocksV5::new(proxy.uri().clone(), tcp());
    match proxy.raw_auth() {
        Some((user, password)) => socks.with_auth(user.to_owned(), password.to_owned()),
        None => socks,
    }
}

/// Adds TLS, timeouts and a connection pool to `connector`.
fn http_client<C>(config: &Config, connector: C) -> kube::Result<HttpClient>
where
    C: Service<Uri> + Clone + Send + Sync + 'static,
    C::Response: Connection + Read + Write + Send + Unpin,
    C::Future: Send,
    C::Error: Into<BoxError>,
{
    let mut connector = TimeoutConnector::new(config.rustls_https_connector_with_connector(connector)?);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    connector.set_read_timeout(config.read_timeout);
    connector.set_write_timeout(config.write_timeout);
    connector.set_reset_reader_on_write(config.reset_reader_on_write);
    let client: Client<_, Body> = Client::builder(TokioExecutor::new()).build(connector);
    Ok(client.map_err(BoxError::from).boxed_clone())
}
