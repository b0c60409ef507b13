//! One session with a router, from the call to its end. The agent always calls, and only announces.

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
    FOR_EVER,
    codec::{Codec, CodecError, Notification, Received},
    open::{self, Disagreement},
    other_speaker, socket,
    updates::{self, Context, Known},
};

/// How long a router may take to answer the call, and then to say who it is.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a session ended, or did not begin.
#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    #[error("{0}: check its address, and that BGP is on there")]
    Unreachable(io::Error),
    #[error(
        "it does not answer: check its address, its firewall and a password; with transport.sourceInterface, also its route to that address"
    )]
    Silent,
    #[error(
        "there is no password {name}: add it with `kubectl -n announcer-system create secret generic announcer-bgp --from-literal={name}=…`"
    )]
    NoPassword { name: String },
    #[error(
        "it closes the connection at once: add this node's address to its neighbors, and see that no other BGP speaker runs on this node. \
         It may also pause after an error, such as BFD that got no answer: BIRD does for a minute or more (`error wait time`)"
    )]
    Unknown,
    #[error(
        "another BGP speaker on this node has a session with the peer, from {0}; announcer connects as soon as that session ends. To keep \
         both, set transport.sourceInterface in the BGPPeerConfig"
    )]
    OtherSpeaker(SocketAddr),
    #[error("it does not begin by saying who it is: restart its BGP daemon")]
    Nameless,
    #[error("it has closed the connection")]
    Closed,
    #[error("{0}")]
    Refused(Notification),
    #[error("{0}")]
    Disagreement(#[from] Disagreement),
    #[error("{0}")]
    Connection(#[from] CodecError),
    #[error("it has been silent for the hold time")]
    HoldTime,
}

impl SessionError {
    /// The same error before the router has agreed to a session: what ends the connection then is the router's refusal.
    fn before_session(self) -> Self {
        match self {
            Self::Connection(CodecError::Io(_)) => Self::Unknown,
            other => other,
        }
    }

    /// Whether only somebody's hand can mend it, so that there is no hurry to try again.
    pub(super) fn is_lasting(&self) -> bool {
        match self {
            Self::Refused(notification) => notification.code != 6,
            Self::NoPassword { .. } | Self::Disagreement(_) => true,
            _ => false,
        }
    }
}

/// What a session needs besides the router.
pub(super) struct Surroundings {
    /// The directory with the passwords.
    pub(super) passwords: PathBuf,
    /// What the router shall know. The session ends when its sender is gone.
    pub(super) routes: watch::Receiver<Arc<Routes>>,
    /// The router may know routes from an earlier run of the agent.
    pub(super) is_restart: bool,
}

/// Calls the router, tells it all routes and then each change. `report` is told how many routes the router knows, and the
/// IP family of those that the session cannot carry.
///
/// # Errors
/// Why the session is over. Ok: it is not wanted any more.
pub(super) async fn run(
    settings: &SessionSettings,
    surroundings: &mut Surroundings,
    report: impl Fn(usize, Option<Family>),
) -> Result<(), SessionError> {
    let password = password(&surroundings.passwords, settings.password.as_deref())?;
    let (source, peer) = (settings.source, socket::peer(settings));
    // If the check fails, connect anyway: the attempt succeeds or reports the real cause.
    if let Ok(Ok(Some(local))) = spawn_blocking(move || other_speaker::find(source, peer)).await {
        return Err(SessionError::OtherSpeaker(local));
    }
    let stream = timeout(ANSWER_TIMEOUT, socket::connect(settings, password.as_deref())).await;
    let stream = stream.map_err(|_| SessionError::Silent)?.map_err(SessionError::Unreachable)?;
    let local = stream.local_addr().map_err(SessionError::Unreachable)?.ip();
    let mut connection = Connection(Framed::new(stream, Codec::new()));
    let restart_time = surroundings.routes.borrow().restart_time;
    let opening = connection.send(open::message(settings, restart_time, surroundings.is_restart), ANSWER_TIMEOUT);
    opening.await.map_err(SessionError::before_session)?;
    let agreement = match connection.first_answer().await? {
        Received::Open(open) => match open::agree(settings, &open) {
            Ok(agreement) => agreement,
            Err(disagreement) => {
                let value = Box::default();
                let refusal = match disagreement {
                    Disagreement::WrongAs(_) => OpenMessageError::BadPeerAs { value },
                    Disagreement::OldRouter | Disagreement::NoFamily => {
                        OpenMessageError::UnsupportedCapability { value }
                    }
                };
                connection.say(BgpNotificationMessage::OpenMessageError(refusal)).await;
                return Err(disagreement.into());
            }
        },
        Received::Notification(notification) => return Err(SessionError::Refused(notification)),
        // It could go on like that for ever.
        Received::RouteRefresh | Received::Other => return Err(SessionError::Nameless),
    };
    connection.send(BgpMessage::KeepAlive, ANSWER_TIMEOUT).await.map_err(SessionError::before_session)?;
    // The router confirms the session by its first message.
    if let Received::Notification(notification) = connection.first_answer().await? {
        return Err(SessionError::Refused(notification));
    }
    surroundings.is_restart = false;
    let context = Context { agreement, local_asn: settings.local_asn, local };
    connection.keep(&context, settings, &mut surroundings.routes, report).await
}

/// Files are read at each attempt, as the kubelet changes them when their Secret changes.
fn password(directory: &Path, name: Option<&str>) -> Result<Option<Vec<u8>>, SessionError> {
    let Some(name) = name else { return Ok(None) };
    let missing = || SessionError::NoPassword { name: name.to_owned() };
    // Names come from an object of the cluster.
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
    async fn first_answer(&mut self) -> Result<Received, SessionError> {
        match timeout(ANSWER_TIMEOUT, self.0.next()).await {
            Err(_) => Err(SessionError::Silent),
            Ok(None) => Err(SessionError::Unknown),
            Ok(Some(received)) => Ok(received.map_err(|error| SessionError::before_session(error.into()))?),
        }
    }

    /// A router that takes nothing off the connection for so long is as good as silent.
    async fn send(&mut self, message: BgpMessage, patience: Duration) -> Result<(), SessionError> {
        timeout(patience, self.0.send(message)).await.map_err(|_| SessionError::HoldTime)??;
        Ok(())
    }

    /// Tells the router why the session ends, if it still listens.
    async fn say(&mut self, why: BgpNotificationMessage) {
        let _gone = self.send(BgpMessage::Notification(why), Duration::from_secs(1)).await;
    }

    /// Keeps the session, and the router's routes up to date.
    async fn keep(
        &mut self,
        context: &Context,
        settings: &SessionSettings,
        routes: &mut watch::Receiver<Arc<Routes>>,
        report: impl Fn(usize, Option<Family>),
    ) -> Result<(), SessionError> {
        let hold_time = context.agreement.hold_time.unwrap_or(FOR_EVER);
        // Without a hold time, neither side says that it lives.
        let keepalive = match context.agreement.hold_time {
            Some(hold_time) => Duration::from_secs(settings.keepalive.into()).min(hold_time / 3),
            None => FOR_EVER,
        };
        let mut known: Option<Known> = None;
        let mut is_refresh = false;
        let mut silent_at = Instant::now() + hold_time;
        let mut speak_at = Instant::now() + keepalive;
        loop {
            let planned = routes.borrow_and_update().clone();
            let wanted = updates::wanted(context, &planned);
            let mut before = known.clone().unwrap_or_default();
            if std::mem::take(&mut is_refresh) {
                // Everything is told anew, and what is gone since is still taken back.
                before.retain(|prefix, _| !wanted.contains_key(prefix));
            }
            for message in updates::messages(context, &before, &wanted) {
                self.send(message, hold_time).await?;
                speak_at = Instant::now() + keepalive;
            }
            if known.is_none() {
                for family in &context.agreement.families {
                    self.send(updates::end_of_rib(*family), hold_time).await?;
                }
            }
            let left_out = planned.prefixes.keys().find(|prefix| !wanted.contains_key(prefix));
            report(wanted.len(), left_out.map(|prefix| Family::of(prefix.addr())));
            known = Some(wanted);
            loop {
                tokio::select! {
                    changed = routes.changed() => {
                        if changed.is_err() {
                            let cease = CeaseError::PeerDeConfigured { value: Box::default() };
                            self.say(BgpNotificationMessage::CeaseError(cease)).await;
                            return Ok(());
                        }
                        break;
                    }
                    received = self.0.next() => {
                        silent_at = Instant::now() + hold_time;
                        match received.ok_or(SessionError::Closed)?? {
                            Received::Notification(notification) => return Err(SessionError::Refused(notification)),
                            Received::RouteRefresh => {
                                is_refresh = true;
                                break;
                            }
                            Received::Open(_) | Received::Other => {}
                        }
                    }
                    () = sleep_until(speak_at) => {
                        self.send(BgpMessage::KeepAlive, hold_time).await?;
                        speak_at = Instant::now() + keepalive;
                    }
                    () = sleep_until(silent_at) => {
                        let expired = HoldTimerExpiredError::Unspecific { sub_code: 0, value: Box::default() };
                        self.say(BgpNotificationMessage::HoldTimerExpiredError(expired)).await;
                        return Err(SessionError::HoldTime);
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

    /// Calls a router that does `behave` with the connection. Returns how the session ended, and how often the router knew routes.
    async fn session<F: Future<Output = ()>>(behave: impl FnOnce(TcpStream) -> F) -> (SessionError, usize) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let settings = settings(listener.local_addr().unwrap().port());
        let (_sender, routes) = watch::channel(Arc::new(Routes::default()));
        let mut surroundings = Surroundings { passwords: PathBuf::new(), routes, is_restart: false };
        let reports = std::cell::Cell::new(0);
        let router = async { behave(listener.accept().await.unwrap().0).await };
        let run = run(&settings, &mut surroundings, |_, _| reports.set(reports.get() + 1));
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

    /// Answers as a router does that agrees with everything.
    async fn agree(stream: TcpStream) -> Framed<TcpStream, Codec> {
        let mut connection = Framed::new(stream, Codec::new());
        assert!(matches!(connection.next().await, Some(Ok(Received::Open(_)))));
        let own = SessionSettings { router_id: [192, 0, 2, 2].into(), local_asn: 64_512, ..settings(0) };
        connection.send(open::message(&own, None, false)).await.unwrap();
        connection.send(BgpMessage::KeepAlive).await.unwrap();
        connection
    }

    #[tokio::test]
    async fn a_router_that_hangs_up_or_speaks_something_else_is_named_as_such() {
        let (error, _) = session(|stream| async { drop(stream) }).await;
        assert!(matches!(error, SessionError::Unknown), "{error:?}");
        let web =
            |mut stream: TcpStream| async move { stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap() };
        let (error, _) = session(web).await;
        assert!(error.to_string().contains("check the port"), "{error}");
        let nameless = |mut stream: TcpStream| async move {
            let keepalive = [&[0xFF; 16][..], &[0, 19, 4]].concat();
            while stream.write_all(&keepalive).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let (error, _) = session(nameless).await;
        assert!(matches!(error, SessionError::Nameless), "{error:?}");
        let garbage = |stream| async {
            let mut stream = agree(stream).await.into_inner();
            stream.write_all(&[0xA5; 4_000]).await.unwrap();
            // Until the other side hangs up.
            let _reset = stream.read_to_end(&mut Vec::new()).await;
        };
        let (error, reports) = session(garbage).await;
        assert!(matches!(error, SessionError::Connection(CodecError::NotBgp)) && reports == 1, "{error:?}");
    }

    #[tokio::test]
    async fn a_router_with_which_there_can_be_no_session_is_told_why() {
        for (local_asn, family, subcode) in [(64_999, Family::V4, 2), (64_512, Family::V6, 7)] {
            let other = |stream| async move {
                let mut connection = Framed::new(stream, Codec::new());
                assert!(matches!(connection.next().await, Some(Ok(Received::Open(_)))));
                let own = SessionSettings { local_asn, families: [family].into(), ..settings(0) };
                connection.send(open::message(&own, None, false)).await.unwrap();
                let Some(Ok(Received::Notification(why))) = connection.next().await else {
                    panic!("it is told nothing")
                };
                assert_eq!((why.code, why.subcode), (2, subcode));
            };
            let (error, reports) = session(other).await;
            assert!(matches!(error, SessionError::Disagreement(_)) && reports == 0, "{error:?}");
        }
    }

    #[tokio::test]
    async fn a_router_that_says_nothing_any_more_is_left_after_the_hold_time() {
        let silent = |stream| async {
            let mut connection = agree(stream).await;
            while let Some(Ok(received)) = connection.next().await {
                if let Received::Notification(why) = received {
                    assert_eq!(why.code, 4);
                }
            }
        };
        let (error, reports) = session(silent).await;
        assert!(matches!(error, SessionError::HoldTime) && reports == 1, "{error:?}");
    }
}
