//! A fault-injecting proxy in front of the API server.

use std::{
    future::ready,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    time::{Duration, Instant},
};

use announcer_schedule::Watch;
use anyhow::{Context, anyhow};
use axum::{
    body::{Body, to_bytes},
    extract::{ConnectInfo, Request, State},
    http::{Method, StatusCode, header},
    response::{IntoResponse, Response},
};
use futures::{StreamExt, stream};
use kube::{
    Client, Config,
    config::{KubeConfigOptions, Kubeconfig},
};
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::watch, time::sleep};

use super::files;
use crate::support::lab::Namespace;

/// Maximum request body size; larger than any object that an agent writes.
const MAX_BODY_BYTES: usize = 4 << 20;

/// A simulated API server fault. Changing the fault ends all open watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApiFault {
    None,
    /// New connections are refused and open ones are closed.
    Refuses,
    /// Requests hang and connections stay open, as if the host were down.
    Silent,
    /// Every request is delayed by this duration.
    Slow(Duration),
    /// Every request fails with this HTTP status.
    Fails(u16),
    /// Every watch fails with 410 Gone (resource version too old).
    Expires,
    /// The proxy closes each watch after this duration.
    EndsWatches(Duration),
}

/// A reverse proxy between agents and the API server. Accepts HTTP and forwards over TLS with the caller's credentials.
#[derive(Debug)]
pub struct Gate {
    /// Sends the current fault to the proxy thread. Dropping this sender stops the thread.
    fault: watch::Sender<ApiFault>,
    shared: Arc<Shared>,
}

/// State that a [`Gate`] shares with its request handlers.
#[derive(Debug, Default)]
struct Shared {
    calls: AtomicU64,
    writes: AtomicU64,
    stalls: watch::Sender<Vec<Stall>>,
    are_writes_held: watch::Sender<bool>,
}

/// A fault that withholds the events of the watches that `client` had opened by `since`.
#[derive(Debug)]
struct Stall {
    client: IpAddr,
    watch: Watch,
    since: Instant,
}

impl Gate {
    /// Listens on `at` in namespace `inside` and forwards to the API server at URL `server`.
    pub(super) fn start(inside: &Namespace, at: SocketAddr, server: &str, authority: &Path) -> anyhow::Result<Self> {
        let mut config = files::kubeconfig(server, authority, "");
        // Callers supply their own credentials.
        config["users"][0]["user"] = json!({});
        let config: Kubeconfig = serde_json::from_value(config)?;
        let (fault, faults) = watch::channel(ApiFault::None);
        let shared = Arc::new(Shared::default());
        let (ready, opened) = mpsc::channel();
        let for_thread = Arc::clone(&shared);
        let thread = inside.spawn(move || run(at, &config, faults, &for_thread, &ready));
        if opened.recv().is_err() {
            let ended = thread.join().map_err(|_| anyhow!("the proxy panicked"))?;
            return Err(ended.err().unwrap_or_else(|| anyhow!("the proxy exited")))
                .context("cannot start the API server proxy");
        }
        Ok(Self { fault, shared })
    }

    /// Sets the current fault.
    pub fn set(&self, fault: ApiFault) {
        self.fault.send_replace(fault);
    }

    /// Number of requests received, including failed ones. Refused connections are not counted.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.shared.calls.load(Ordering::Relaxed)
    }

    /// Number of [requests](Self::calls) with a method other than GET.
    #[must_use]
    pub fn writes(&self) -> u64 {
        self.shared.writes.load(Ordering::Relaxed)
    }

    /// Holds back all requests with a method other than GET, or lets them continue. Open watches are not affected.
    pub fn hold_writes(&self, are_held: bool) {
        self.shared.are_writes_held.send_replace(are_held);
    }

    /// Stalls or resumes the watches of one kind that `client` has open. A stalled watch delivers nothing, but its
    /// TCP connection stays alive, as behind a node-local proxy. New requests and watches work.
    pub fn stall_watches(&self, client: IpAddr, watch: Watch, is_stalled: bool) {
        self.shared.stalls.send_modify(|stalls| {
            stalls.retain(|stall| stall.client != client || stall.watch != watch);
            if is_stalled {
                stalls.push(Stall { client, watch, since: Instant::now() });
            }
        });
    }
}

/// State shared by the request handlers.
#[derive(Clone)]
struct ProxyState {
    client: Client,
    faults: watch::Receiver<ApiFault>,
    shared: Arc<Shared>,
}

/// Runs the API server proxy until the [`Gate`] is dropped.
fn run(
    at: SocketAddr,
    config: &Kubeconfig,
    mut faults: watch::Receiver<ApiFault>,
    shared: &Arc<Shared>,
    ready: &mpsc::Sender<()>,
) -> anyhow::Result<()> {
    loop {
        // Dropping the runtime closes all connections.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let keep_running = runtime.block_on(async {
            if faults.wait_for(|fault| *fault != ApiFault::Refuses).await.is_err() {
                return Ok(false);
            }
            let listener = TcpListener::bind(at).await.with_context(|| format!("listening at {at}"))?;
            let mut config = Config::from_custom_kubeconfig(config.clone(), &KubeConfigOptions::default()).await?;
            config.default_retry = false;
            let state =
                ProxyState { client: Client::try_from(config)?, faults: faults.clone(), shared: Arc::clone(shared) };
            let _ = ready.send(());
            let router = axum::Router::new().fallback(answer).with_state(state);
            let served = axum::serve(listener, router.into_make_service_with_connect_info::<SocketAddr>());
            tokio::select! {
                ended = served.into_future() => ended.map(|()| false).context("serving"),
                closed = faults.wait_for(|fault| *fault == ApiFault::Refuses) => Ok(closed.is_ok()),
            }
        })?;
        if !keep_running {
            return Ok(());
        }
    }
}

async fn answer(
    State(state): State<ProxyState>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    request: Request,
) -> Response {
    state.shared.calls.fetch_add(1, Ordering::Relaxed);
    state.shared.writes.fetch_add((request.method() != Method::GET).into(), Ordering::Relaxed);
    let answer = pass(state, from.ip(), request).await;
    answer.unwrap_or_else(|error| refusal(StatusCode::BAD_GATEWAY, &format!("test proxy: {error:#}")))
}

async fn pass(
    ProxyState { client, mut faults, shared }: ProxyState,
    from: IpAddr,
    request: Request,
) -> anyhow::Result<Response> {
    let is_watch = request.uri().query().is_some_and(|query| query.split('&').any(|part| part == "watch=true"));
    let watched = watch_of(request.uri().path()).filter(|_| is_watch);
    let fault = *faults.borrow_and_update();
    match fault {
        ApiFault::Silent => over(&mut faults).await,
        ApiFault::Slow(time) => sleep(time).await,
        ApiFault::Fails(code) => return Ok(refusal(StatusCode::from_u16(code)?, "fault injected by the test proxy")),
        ApiFault::Expires if is_watch => {
            let error = json!({"type": "ERROR", "object": status(410, "Expired", "too old resource version")});
            return Ok(([(header::CONTENT_TYPE, "application/json")], format!("{error}\n")).into_response());
        }
        _ => {}
    }
    if request.method() != Method::GET {
        let mut are_held = shared.are_writes_held.subscribe();
        let _ = are_held.wait_for(|are_held| !*are_held).await;
    }
    let (mut head, body) = request.into_parts();
    // Remove hop-by-hop headers and extensions.
    head.extensions.clear();
    for name in [header::HOST, header::CONNECTION, header::TRANSFER_ENCODING] {
        head.headers.remove(name);
    }
    let body = to_bytes(body, MAX_BODY_BYTES).await.context("reading the request body")?;
    let answer = client.send(Request::from_parts(head, body.into())).await?;
    let (mut head, body) = answer.into_parts();
    head.headers.remove(header::TRANSFER_ENCODING);
    let body = match watched {
        Some(watch) => stallable(Body::new(body), shared, from, watch),
        None => Body::new(body),
    };
    Ok(Response::from_parts(head, if is_watch { until_changed(body, faults, fault) } else { body }))
}

/// Returns the watch for the resource at the URL path `path`.
fn watch_of(path: &str) -> Option<Watch> {
    Some(match path.rsplit('/').next()? {
        "services" => Watch::Services,
        "endpointslices" => Watch::EndpointSlices,
        "nodes" => Watch::Nodes,
        "leases" => Watch::Leases,
        "loadbalancerippools" => Watch::Pools,
        "l2announcementpolicies" => Watch::Policies,
        "bgpclusterconfigs" | "bgppeerconfigs" | "bgprouteadvertisements" => Watch::Bgp,
        _ => return None,
    })
}

/// Withholds the events of a watch response during each stall of `client` that begins after this call.
fn stallable(body: Body, shared: Arc<Shared>, client: IpAddr, watch: Watch) -> Body {
    let opened = Instant::now();
    Body::from_stream(body.into_data_stream().then(move |chunk| {
        let mut stalls = shared.stalls.subscribe();
        async move {
            let applies = |stall: &Stall| stall.client == client && stall.watch == watch && stall.since >= opened;
            let _ = stalls.wait_for(|stalls| !stalls.iter().any(applies)).await;
            chunk
        }
    }))
}

/// Streams a watch response until the injected fault changes. If the fault limits the duration of watches, the stream
/// ends after that duration instead.
fn until_changed(body: Body, mut faults: watch::Receiver<ApiFault>, fault: ApiFault) -> Body {
    let mut after = faults.clone();
    let end = async move {
        match fault {
            ApiFault::EndsWatches(time) => sleep(time).await,
            _ => drop(faults.changed().await),
        }
    };
    // While the server is silent, the end of the stream is withheld too.
    let silence = stream::once(async move { over(&mut after).await }).filter_map(|()| ready(None));
    Body::from_stream(body.into_data_stream().take_until(end).chain(silence))
}

/// Waits until the [`ApiFault::Silent`] fault is cleared.
async fn over(faults: &mut watch::Receiver<ApiFault>) {
    let _ = faults.wait_for(|fault| *fault != ApiFault::Silent).await;
}

fn refusal(code: StatusCode, message: &str) -> Response {
    let reason = code.canonical_reason().unwrap_or_default().replace(' ', "");
    let body = status(code.as_u16(), &reason, message).to_string();
    (code, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Builds a Kubernetes `Status` object for an error.
fn status(code: u16, reason: &str, message: &str) -> Value {
    json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Failure",
        "message": message,
        "reason": reason,
        "code": code,
    })
}
