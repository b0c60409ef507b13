//! One BGP session, from connect to close. The agent is always the active side and only advertises routes.
//!
//! | State (RFC 4271) | Waits for | Next state |
//! | --- | --- | --- |
//! | Connect | the TCP handshake | OpenSent |
//! | OpenSent | the peer's OPEN | OpenConfirm |
//! | OpenConfirm | the peer's KEEPALIVE | Established |
//! | Established | route changes, messages and timers | Idle, on an error or when [`Closed`] |
//!
//! An error in any state returns to Idle, and the caller reconnects.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use announcer_core::{
    bgp::{Routes, SessionSettings},
    state::Family,
};
use announcer_node::driver::SessionState;
use futures::{SinkExt, StreamExt};
use netgauze_bgp_pkt::{
    BgpMessage,
    notification::{BgpNotificationMessage, CeaseError, HoldTimerExpiredError, OpenMessageError},
};
use tokio::{
    net::TcpStream,
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep_until, timeout},
};
use tokio_util::codec::Framed;

use super::{
    FOREVER,
    codec::{Codec, CodecError, Notification, Received},
    open::{self, OpenError},
    other_speaker, socket,
    updates::{self, AdjRibOut, Context},
};

/// Timeout for each of the states Connect, OpenSent and OpenConfirm.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for the peer to close the connection after a Cease.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason that a session closed or did not reach Established.
#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    #[error("cannot connect to the peer: {0}; check that peerAddress is correct and that BGP is enabled on the router")]
    Unreachable(io::Error),
    #[error(
        "timed out waiting for the BGP peer; check peerAddress, firewalls and the TCP MD5 password. If \
         transport.sourceInterface is set, also check that the peer has a route to that interface's address"
    )]
    Timeout,
    #[error(
        "TCP MD5 password {name} not found; create it with `kubectl -n announcer-system create secret generic \
         announcer-bgp --from-literal={name}=…`"
    )]
    NoPassword { name: String },
    #[error(
        "peer closed the connection before the session was Established; add this node as a neighbor on the router, \
         and check that no other BGP speaker runs on the node. After an error such as a BFD failure, some routers \
         also reject connections for a minute or more (BIRD: `error wait time`)"
    )]
    ClosedBeforeEstablished,
    #[error(
        "another BGP speaker on this node already has a session with the peer (local address {0}); announcer will \
         connect when that session ends. In a migration, commit 3 ends it. To keep both speakers instead, give \
         announcer a different source IP with transport.sourceInterface in the BGPPeerConfig"
    )]
    OtherSpeaker(SocketAddr),
    #[error(
        "peer's first message was not an OPEN (Unexpected Message in OpenSent State); restart the BGP daemon on \
         the router"
    )]
    ExpectedOpen,
    #[error("peer closed the connection without a NOTIFICATION; check the router's log")]
    Closed,
    #[error("{0}")]
    Notification(Notification),
    #[error("{0}")]
    OpenError(#[from] OpenError),
    #[error("{0}")]
    Connection(#[from] CodecError),
    #[error("hold timer expired (error 4/0); check connectivity to the peer")]
    HoldTimerExpired,
}

impl SessionError {
    /// Converts an I/O error that occurred before the Established state into [`Self::ClosedBeforeEstablished`].
    fn before_session(self) -> Self {
        match self {
            Self::Connection(CodecError::Io(_)) => Self::ClosedBeforeEstablished,
            other => other,
        }
    }

    /// Whether the error persists until an operator fixes its cause. Retrying quickly does not help with such an error.
    pub(super) fn needs_operator(&self) -> bool {
        match self {
            Self::Notification(notification) => notification.code != 6,
            Self::NoPassword { .. } | Self::OpenError(_) => true,
            _ => false,
        }
    }
}

/// Why a session ended without an error.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Closed {
    Deconfigured,
    /// The routes need a longer restart time than the OPEN had. The peer retains them until the next session.
    ToReopen,
}

/// The runtime inputs of a BGP session: the password directory, the routes to advertise and the restart state.
pub(super) struct SessionInputs {
    /// The directory that holds the TCP MD5 passwords.
    pub(super) passwords: PathBuf,
    /// The routes to advertise. Dropping the sender closes the session.
    pub(super) routes: watch::Receiver<Arc<Routes>>,
    /// Whether the peer may still hold stale routes that a previous agent process advertised.
    pub(super) is_restart: bool,
}

/// Connects to the peer, advertises all routes, and then sends incremental updates until the session is [`Closed`].
///
/// Calls `report` with the session's state after each change of the advertised routes.
///
/// # Errors
/// Fails if the session cannot be established, or ends for another reason.
pub(super) async fn run(
    settings: &SessionSettings,
    inputs: &mut SessionInputs,
    report: impl Fn(SessionState),
) -> Result<Closed, SessionError> {
    let password = password(&inputs.passwords, settings.password.as_deref())?;
    let (source, peer) = (settings.source, socket::peer(settings));
    // If the check fails, connect anyway: the attempt succeeds or reports the real cause.
    if let Ok(Ok(Some(local))) = spawn_blocking(move || other_speaker::find(source, peer)).await {
        return Err(SessionError::OtherSpeaker(local));
    }
    let stream = timeout(OPEN_TIMEOUT, socket::connect(settings, password.as_deref())).await;
    let stream = stream.map_err(|_| SessionError::Timeout)?.map_err(SessionError::Unreachable)?;
    let local = stream.local_addr().map_err(SessionError::Unreachable)?.ip();
    let mut connection = Connection(Framed::new(stream, Codec::new()));
    let restart_time = inputs.routes.borrow().restart_time;
    let opening = connection.send(open::message(settings, restart_time, inputs.is_restart), OPEN_TIMEOUT);
    opening.await.map_err(SessionError::before_session)?;
    let negotiated = match connection.receive_handshake().await? {
        Received::Open(open) => match open::negotiate(settings, &open) {
            Ok(negotiated) => negotiated,
            Err(open_error) => {
                let value = Box::default();
                let refusal = match open_error {
                    OpenError::BadPeerAs(_) => OpenMessageError::BadPeerAs { value },
                    OpenError::NoFourOctetAs | OpenError::NoFamily => OpenMessageError::UnsupportedCapability { value },
                };
                connection.notify(BgpNotificationMessage::OpenMessageError(refusal)).await;
                return Err(open_error.into());
            }
        },
        Received::Notification(notification) => return Err(SessionError::Notification(notification)),
        // Do not keep waiting for an OPEN: the peer could send other messages indefinitely.
        Received::RouteRefresh | Received::Other => return Err(SessionError::ExpectedOpen),
    };
    connection.send(BgpMessage::KeepAlive, OPEN_TIMEOUT).await.map_err(SessionError::before_session)?;
    // OpenConfirm: any message other than a NOTIFICATION establishes the session.
    if let Received::Notification(notification) = connection.receive_handshake().await? {
        return Err(SessionError::Notification(notification));
    }
    inputs.is_restart = false;
    let context = Context { negotiated, local_asn: settings.local_asn, local };
    connection.keep(&context, settings, restart_time, &mut inputs.routes, report).await
}

/// Reads the TCP MD5 password. Called for every attempt, because the kubelet updates the file when the Secret changes.
fn password(directory: &Path, name: Option<&str>) -> Result<Option<Vec<u8>>, SessionError> {
    let Some(name) = name else { return Ok(None) };
    let missing = || SessionError::NoPassword { name: name.to_owned() };
    // The name comes from an API object, so prevent path traversal.
    if name.contains('/') || name.starts_with('.') {
        return Err(missing());
    }
    let mut password = std::fs::read(directory.join(name)).map_err(|_| missing())?;
    while password.last() == Some(&b'\n') {
        password.pop();
    }
    Ok(Some(password))
}

struct Connection(Framed<TcpStream, Codec>);

impl Connection {
    async fn receive_handshake(&mut self) -> Result<Received, SessionError> {
        match timeout(OPEN_TIMEOUT, self.0.next()).await {
            Err(_) => Err(SessionError::Timeout),
            Ok(None) => Err(SessionError::ClosedBeforeEstablished),
            Ok(Some(received)) => Ok(received.map_err(|error| SessionError::before_session(error.into()))?),
        }
    }

    /// Sends a BGP message. If the write blocks for `send_timeout`, fails as if the hold timer had expired.
    async fn send(&mut self, message: BgpMessage, send_timeout: Duration) -> Result<(), SessionError> {
        timeout(send_timeout, self.0.send(message)).await.map_err(|_| SessionError::HoldTimerExpired)??;
        Ok(())
    }

    /// Sends a NOTIFICATION, on a best-effort basis.
    async fn notify(&mut self, why: BgpNotificationMessage) {
        let _gone = self.send(BgpMessage::Notification(why), Duration::from_secs(1)).await;
    }

    /// Sends a Cease, and waits for the peer to close the connection. A peer that sees the connection close before it
    /// has processed the NOTIFICATION assumes a graceful restart.
    async fn cease(&mut self) {
        self.notify(BgpNotificationMessage::CeaseError(CeaseError::PeerDeConfigured { value: Box::default() })).await;
        let _timed_out = timeout(CLOSE_TIMEOUT, async { while let Some(Ok(_)) = self.0.next().await {} }).await;
    }

    /// Runs the Established state: sends UPDATE and KEEPALIVE messages and runs the hold timer. `restart_time` is the one
    /// that this node's OPEN had.
    async fn keep(
        &mut self,
        context: &Context,
        settings: &SessionSettings,
        restart_time: Option<u16>,
        routes: &mut watch::Receiver<Arc<Routes>>,
        report: impl Fn(SessionState),
    ) -> Result<Closed, SessionError> {
        let hold_time = context.negotiated.hold_time.unwrap_or(FOREVER);
        // A hold time of 0 disables KEEPALIVE messages.
        let keepalive = match context.negotiated.hold_time {
            Some(hold_time) => Duration::from_secs(settings.keepalive.into()).min(hold_time / 3),
            None => FOREVER,
        };
        let mut known: Option<AdjRibOut> = None;
        let mut is_refresh = false;
        let mut hold_deadline = Instant::now() + hold_time;
        let mut keepalive_at = Instant::now() + keepalive;
        loop {
            let planned = routes.borrow_and_update().clone();
            // The restart time for VIPs changes whenever pods move, which is too often to reopen the session.
            let needs_longer_time = !planned.pod_cidrs.is_empty() && planned.restart_time > restart_time;
            if needs_longer_time && restart_time.is_some() && context.negotiated.has_graceful_restart {
                return Ok(Closed::ToReopen);
            }
            let wanted = updates::wanted(context, &planned);
            let mut before = known.clone().unwrap_or_default();
            if std::mem::take(&mut is_refresh) {
                // Re-advertise every route, and still withdraw those that were removed.
                before.retain(|prefix, _| !wanted.contains_key(prefix));
            }
            for message in updates::messages(context, &before, &wanted) {
                self.send(message, hold_time).await?;
                keepalive_at = Instant::now() + keepalive;
            }
            if known.is_none() {
                for family in &context.negotiated.families {
                    self.send(updates::end_of_rib(*family), hold_time).await?;
                }
            }
            let left_out = planned.prefixes.keys().find(|prefix| !wanted.contains_key(prefix));
            report(SessionState {
                is_waiting: false,
                routes: Some(wanted.len()),
                pod_routes: planned.pod_cidrs.iter().filter(|cidr| wanted.contains_key(cidr)).count(),
                error: None,
                missing_family: left_out.map(|prefix| Family::of(prefix.addr())),
                advertised_families: wanted.keys().map(|prefix| Family::of(prefix.addr())).collect(),
                router_id: Some(context.negotiated.router_id),
            });
            known = Some(wanted);
            loop {
                tokio::select! {
                    changed = routes.changed() => {
                        if changed.is_err() {
                            self.cease().await;
                            return Ok(Closed::Deconfigured);
                        }
                        break;
                    }
                    received = self.0.next() => {
                        hold_deadline = Instant::now() + hold_time;
                        match received.ok_or(SessionError::Closed)?? {
                            Received::Notification(notification) => return Err(SessionError::Notification(notification)),
                            Received::RouteRefresh => {
                                is_refresh = true;
                                break;
                            }
                            Received::Open(_) | Received::Other => {}
                        }
                    }
                    () = sleep_until(keepalive_at) => {
                        self.send(BgpMessage::KeepAlive, hold_time).await?;
                        keepalive_at = Instant::now() + keepalive;
                    }
                    () = sleep_until(hold_deadline) => {
                        let expired = HoldTimerExpiredError::Unspecific { sub_code: 0, value: Box::default() };
                        self.notify(BgpNotificationMessage::HoldTimerExpiredError(expired)).await;
                        return Err(SessionError::HoldTimerExpired);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    /// Runs a BGP session against a fake peer that `behave` implements. Returns the error that ended the session, and
    /// the number of times that the session called its `report` callback.
    async fn session<F: Future<Output = ()>>(behave: impl FnOnce(TcpStream) -> F) -> (SessionError, usize) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let settings = settings(listener.local_addr().unwrap().port());
        let (_sender, routes) = watch::channel(Arc::new(Routes::default()));
        let mut inputs = SessionInputs { passwords: PathBuf::new(), routes, is_restart: false };
        let reports = std::cell::Cell::new(0);
        let router = async { behave(listener.accept().await.unwrap().0).await };
        let run = run(&settings, &mut inputs, |_| reports.set(reports.get() + 1));
        let (outcome, ()) = tokio::join!(run, router);
        (outcome.unwrap_err(), reports.get())
    }

    fn settings(port: u16) -> SessionSettings {
        SessionSettings {
            router_id: [192, 0, 2, 1].into(),
            local_asn: 64_513,
            peer_asn: Some(64_512),
            address: [127, 0, 0, 1].into(),
            scope: 0,
            port,
            source: None,
            password: None,
            connect_retry: 10,
            hold_time: 3,
            keepalive: 1,
            ttl: 255,
            families: [Family::V4].into(),
        }
    }

    /// Completes the handshake as a peer that accepts any OPEN.
    async fn negotiate(stream: TcpStream) -> Framed<TcpStream, Codec> {
        let mut connection = Framed::new(stream, Codec::new());
        assert!(matches!(connection.next().await, Some(Ok(Received::Open(_)))));
        let own = SessionSettings { router_id: [192, 0, 2, 2].into(), local_asn: 64_512, ..settings(0) };
        connection.send(open::message(&own, None, false)).await.unwrap();
        connection.send(BgpMessage::KeepAlive).await.unwrap();
        connection
    }

    #[tokio::test]
    async fn session_errors_distinguish_early_close_missing_open_and_non_bgp_data() {
        let (error, _) = session(|stream| async { drop(stream) }).await;
        assert!(matches!(error, SessionError::ClosedBeforeEstablished), "{error:?}");
        let web =
            |mut stream: TcpStream| async move { stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap() };
        let (error, _) = session(web).await;
        assert!(error.to_string().contains("peerPort"), "{error}");
        let nameless = |mut stream: TcpStream| async move {
            let keepalive = [&[0xFF; 16][..], &[0, 19, 4]].concat();
            while stream.write_all(&keepalive).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let (error, _) = session(nameless).await;
        assert!(matches!(error, SessionError::ExpectedOpen), "{error:?}");
        let garbage = |stream| async {
            let mut stream = negotiate(stream).await.into_inner();
            stream.write_all(&[0xA5; 4_000]).await.unwrap();
            // Wait until the agent closes the connection.
            let _reset = stream.read_to_end(&mut Vec::new()).await;
        };
        let (error, reports) = session(garbage).await;
        assert!(matches!(error, SessionError::Connection(CodecError::NotBgp)) && reports == 1, "{error:?}");
    }

    #[tokio::test]
    async fn unacceptable_open_is_answered_with_notification() {
        for (local_asn, family, subcode) in [(64_999, Family::V4, 2), (64_512, Family::V6, 7)] {
            let other = |stream| async move {
                let mut connection = Framed::new(stream, Codec::new());
                assert!(matches!(connection.next().await, Some(Ok(Received::Open(_)))));
                let own = SessionSettings { local_asn, families: [family].into(), ..settings(0) };
                connection.send(open::message(&own, None, false)).await.unwrap();
                let Some(Ok(Received::Notification(why))) = connection.next().await else {
                    panic!("the peer received no NOTIFICATION")
                };
                assert_eq!((why.code, why.subcode), (2, subcode));
            };
            let (error, reports) = session(other).await;
            assert!(matches!(error, SessionError::OpenError(_)) && reports == 0, "{error:?}");
        }
    }

    /// A peer without graceful restart would lose all routes of this node.
    #[tokio::test]
    async fn pod_cidr_reopens_session_only_if_peer_retains_routes() {
        for peer_restart_time in [Some(120), None] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let own = settings(listener.local_addr().unwrap().port());
            let (sender, routes) = watch::channel(Arc::new(Routes { restart_time: Some(15), ..Routes::default() }));
            let mut inputs = SessionInputs { passwords: PathBuf::new(), routes, is_restart: false };
            let router = async {
                let mut connection = Framed::new(listener.accept().await.unwrap().0, Codec::new());
                assert!(matches!(connection.next().await, Some(Ok(Received::Open(_)))));
                let cidr = "10.244.1.0/24".parse().unwrap();
                let (prefixes, pod_cidrs) = (Arc::new([(cidr, Default::default())].into()), [cidr].into());
                sender.send_replace(Arc::new(Routes { prefixes, pod_cidrs, restart_time: Some(120), links: vec![] }));
                let peer = SessionSettings { local_asn: 64_512, ..settings(0) };
                connection.send(open::message(&peer, peer_restart_time, false)).await.unwrap();
                connection.send(BgpMessage::KeepAlive).await.unwrap();
                drop(sender);
                while let Some(Ok(Received::Other)) = connection.next().await {}
            };
            let (closed, ()) = tokio::join!(run(&own, &mut inputs, drop), router);
            assert_eq!(
                closed.unwrap(),
                if peer_restart_time.is_some() { Closed::ToReopen } else { Closed::Deconfigured }
            );
        }
    }

    #[tokio::test]
    async fn session_closes_when_hold_timer_expires() {
        let silent = |stream| async {
            let mut connection = negotiate(stream).await;
            while let Some(Ok(received)) = connection.next().await {
                if let Received::Notification(why) = received {
                    assert_eq!(why.code, 4);
                }
            }
        };
        let (error, reports) = session(silent).await;
        assert!(matches!(error, SessionError::HoldTimerExpired) && reports == 1, "{error:?}");
    }
}
