//! Starts the agent's components in order, then runs the event loop.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use announcer_core::state::StateEvent;
use announcer_kube::{
    RequestCounter,
    client::{self, ApiServer},
    watch,
};
use announcer_node::{
    driver::{self, Driver},
    peers::probe::Timing,
};
use anyhow::Context;
use axum::http::header::DATE;
use futures::FutureExt;
use jiff::Timestamp;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
    time::timeout,
};
use tracing::{info, warn};

use super::{
    bpf_events::BpfEvents,
    clock::Clock,
    event_loop::{self, ExitRequest},
    heartbeat::HeartbeatTask,
    ipam::AllocationTasks,
    linux::Linux,
    preflight,
    shutdown::ShutdownContext,
    snapshot,
};
use crate::{
    api_writers::{ConflictWriter, HolderWriter, ipam::Allocator, peer_secret, withdraw_heartbeat},
    bgp::Speaker,
    config::{ConflictDetection, Reply, Settings, Tunnel, UnservedPorts},
    datapath::{
        self, Sizes,
        sync::{self, Datapath},
    },
    dhcp::DhcpTask,
    health_check_node_port::HealthChecks,
    l2::Announcer,
    links::{self, router_advertisements},
    nat::NatRules,
    observe::{Observer, Query, control, health::Health, http, metrics::Metrics, other_agents, remote_metrics},
    peers::{self, probe::Prober},
    proxy_health::ProxyMonitor,
};

/// Capacity of the channel from the watches to the event loop. When it is full, the watches block; no events are
/// dropped.
const EVENT_CAPACITY: usize = 1_024;
/// Capacity of the channel that carries control socket and metrics queries to the event loop.
const QUERY_CAPACITY: usize = 16;
/// How long a failed agent waits for the deletion of its heartbeat Lease. Its next start tries again.
const LEASE_DELETION_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum kernel version whose `bpf_skb_adjust_room` can decapsulate IPv6 from an IPv4 tunnel
/// (`BPF_F_ADJ_ROOM_DECAP_L3_IPV6`).
const V6_IN_V4: (u32, u32) = (6, 4);

/// Starts all components and runs the event loop until a signal arrives.
///
/// Steps that can fail because of invalid settings run before the datapath is modified.
pub(super) async fn run(settings: Settings) -> anyhow::Result<()> {
    let clock = Clock::start();
    let terminate = signal(SignalKind::terminate()).context("cannot install the SIGTERM handler")?;
    let interrupt = signal(SignalKind::interrupt()).context("cannot install the SIGINT handler")?;

    let (query_sender, queries) = mpsc::channel(QUERY_CAPACITY);
    let observer =
        Observer { queries: query_sender, health: Arc::new(Health::default()), metrics: Arc::new(Metrics::default()) };
    tokio::spawn(http::serve(settings.listen, observer.clone()));
    let socket = settings.paths.control_socket();
    tokio::spawn(control::serve(&socket, observer.clone())?);

    let (metrics, health) = (Arc::clone(&observer.metrics), Arc::clone(&observer.health));
    let request_counter: RequestCounter = Arc::new(move |method, response| {
        metrics.api_request(method.as_str(), response.map(|(code, _)| code.as_u16()));
        let date = response.and_then(|(_, headers)| headers.get(DATE)?.to_str().ok());
        date.into_iter().for_each(|date| health.compare_clock(date, Timestamp::now()));
    });
    let api = client::connect(settings.kubeconfig.clone(), request_counter).await?;
    let outcome = serve(&settings, clock, api.clone(), observer, queries, [terminate, interrupt]).await;
    if outcome.is_err() && datapath::is_absent(&settings.paths.bpffs) {
        // A node counts as running announcer for as long as it has a heartbeat Lease. The other nodes would keep sending
        // it the traffic for its pods, which nothing here delivers.
        let deletion = withdraw_heartbeat(api.client, settings.namespace.clone(), settings.node_name.clone());
        let _timed_out = timeout(LEASE_DELETION_TIMEOUT, deletion).await;
    }
    drop(std::fs::remove_file(socket));
    outcome
}

/// Opens the datapath. If none is attached yet, also checks that the kernel accepts it, before the agent writes its
/// heartbeat Lease or any nftables rule.
fn open_datapath(settings: &Settings) -> anyhow::Result<Datapath> {
    preflight::check_capabilities()?;
    let mut datapath = Datapath::open(sync::Settings {
        bpffs: settings.paths.bpffs.clone(),
        run_dir: settings.paths.run_dir.clone(),
        node_name: settings.node_name.clone(),
        flows: settings.flows,
    })?;
    if datapath.map_sync.attached().is_empty() {
        datapath.attachments.preload()?;
    }
    Ok(datapath.with_mode(settings.attach_mode))
}

/// Starts the components that need the API server or the datapath, and runs the event loop.
async fn serve(
    settings: &Settings,
    clock: Clock,
    api: ApiServer,
    observer: Observer,
    queries: mpsc::Receiver<Query>,
    [mut terminate, mut interrupt]: [Signal; 2],
) -> anyhow::Result<()> {
    let datapath = open_datapath(settings)?;
    let served: BTreeSet<String> = datapath.default_links().cloned().collect();
    let Datapath { map_sync, attachments } = datapath;
    let adopted = !map_sync.attached().is_empty();
    let bpf_events = BpfEvents::new(map_sync.store()).context("cannot poll the datapath's event ring buffer")?;
    let (event_sender, state_events) = mpsc::channel::<StateEvent>(EVENT_CAPACITY);
    let (route_destinations, watched_destinations) = tokio::sync::watch::channel(BTreeSet::new());
    let link_watch = tokio::select! {
        watch = links::watch(settings.interfaces.clone(), served, watched_destinations, event_sender.clone()) => watch?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    if adopted && let Some(previous) = snapshot::read(&settings.paths.run_dir) {
        event_sender.send(previous.previous_run()).await.context("the event loop has exited")?;
    }
    match client::check_credentials(&api).await {
        Ok(()) => info!(server = api.url, "connected to the API server"),
        // The watches keep trying. After a reboot the API server is often reached only once kube-proxy or the CNI runs.
        Err(error) if adopted || error.is_transient() => {
            warn!("{error}");
            if adopted {
                tokio::spawn(snapshot::load_snapshot(settings.paths.run_dir.clone(), event_sender.clone()));
            }
        }
        Err(error) => return Err(error.into()),
    }
    if let Some(port) = settings.metrics_port {
        let (node, client) = (settings.node_name.clone(), api.client.clone());
        tokio::spawn(remote_metrics::serve(port, node, client, observer.clone()));
    }
    let watches =
        watch::watch(&api, &settings.namespace, &settings.node_name, settings.cilium_objects, event_sender.clone());
    if let (Some(file), Some(secret)) = (&settings.peer_key_file, &settings.peer_key_secret) {
        tokio::spawn(peer_secret::ensure(api.client.clone(), settings.namespace.clone(), secret.clone(), file.clone()));
    }
    let (metrics, query_observer) = (Arc::clone(&observer.metrics), observer.clone());
    let mut prober =
        Prober::start(Timing::new(settings.failure_detection_time), move || clock.now(), event_sender.clone())
            .context("cannot start the thread that probes other nodes")?;
    let hint_channels = prober.take_hint_channels();
    let peers = peers::start(
        peers::Settings {
            node: settings.node_name.clone(),
            port: settings.peer_port,
            key_file: settings.peer_key_file.clone(),
            run_dir: settings.paths.run_dir.clone(),
        },
        move || clock.now(),
        event_sender.clone(),
        Arc::new(move |outcome| metrics.peer_datagram(outcome)),
        Arc::new(move |request| other_agents::answer(query_observer.clone(), request).boxed()),
    );
    hint_channels.into_iter().for_each(|channels| peers.connect_prober(channels));
    let announcer = Announcer::start().context("cannot start the L2 announcement thread")?;
    let sizes = Sizes::of_this_node(settings.flows);
    if sizes.flows < settings.flows {
        tracing::warn!(
            flows = sizes.flows,
            "the agent's memory limit is too low for the size set by --flows; using a smaller flow table. Raise \
             the memory limit to get the full size"
        );
    }
    let nat = NatRules::start().context("cannot start the thread that manages the nftables rules")?;
    let dhcp = DhcpTask::start(event_sender.clone());
    let advertisements = router_advertisements::listen(event_sender).inspect_err(|error| {
        warn!(
            "cannot listen for IPv6 Router Advertisements: {error}; pools with IPv6 suffix blocks will not learn \
             prefixes from this node"
        );
    });
    let (client, namespace, daemonset) = (api.client.clone(), settings.namespace.clone(), settings.daemonset.clone());
    let node = settings.node_name.clone();
    let exit_request = async move {
        let signal = tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
        };
        ExitRequest { signal, context: ShutdownContext::fetch(client, &namespace, daemonset.as_deref(), &node).await }
    };
    info!(node = settings.node_name, adopted, version = env!("CARGO_PKG_VERSION"), "agent started");
    let allocator = Allocator::start(api.client.clone(), settings.namespace.clone(), settings.node_name.clone());
    let speaker = Speaker::new(settings.bgp_passwords.clone(), settings.datapath_timeout, adopted);
    let heartbeat = HeartbeatTask::new(api.client.clone(), settings.namespace.clone(), speaker.shared_states());
    let linux = Linux {
        node_name: settings.node_name.clone(),
        run_dir: settings.paths.run_dir.clone(),
        clock,
        watches,
        route_destinations,
        attachments,
        bpf_events,
        announcer,
        advertisements: advertisements.ok(),
        speaker,
        nat,
        peers,
        prober,
        allocation: AllocationTasks::new(allocator, dhcp),
        conflict_writer: ConflictWriter::start(api.client.clone(), &settings.namespace),
        holder_writer: HolderWriter::new(api.client.clone(), &settings.namespace),
        heartbeat,
        health_checks: HealthChecks::start(),
        proxy_monitor: ProxyMonitor::start(),
        health: Arc::clone(&observer.health),
        metrics: Arc::clone(&observer.metrics),
    };
    let [max_flows, _] = map_sync.store().max_flows();
    let mut driver = Driver::new(driver_settings(settings, max_flows), map_sync, linux);
    let outcome = event_loop::run(&mut driver, exit_request, state_events, queries, &settings.paths.bpffs).await;
    if let Ok(signal) = outcome {
        info!(signal, "agent exiting; the datapath keeps forwarding");
        driver.platform_mut().peers.leave().await;
    }
    driver.platform_mut().speaker.shut_down().await;
    link_watch.abort();
    outcome.map(drop)
}

fn driver_settings(settings: &Settings, max_flows: u32) -> driver::Settings {
    driver::Settings {
        node_name: settings.node_name.clone(),
        datapath_timeout: settings.datapath_timeout,
        detection_time: settings.failure_detection_time,
        conflict_detection: settings.conflict_detection == ConflictDetection::Yes,
        classless: settings.classless,
        classes: settings.classes.clone(),
        forwarding: settings.forwarding_settings(),
        tunnels: match settings.tunnel {
            Tunnel::Auto => None,
            Tunnel::Remote => Some(false),
            Tunnel::Always => Some(true),
        },
        tunnel_port: settings.peer_port,
        silent: settings.unserved_ports == UnservedPorts::Drop,
        reply_by_leader: settings.reply == Reply::Leader,
        reads_cilium_objects: settings.cilium_objects == watch::CiliumObjects::Read,
        supports_ipv6_decap: datapath::has_kernel_version(V6_IN_V4),
        max_flows,
    }
}
