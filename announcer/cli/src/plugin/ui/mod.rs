//! `kubectl announcer ui`: serves the dashboard on loopback, with the user's credentials.
//!
//! The page only renders what `status` and `top` report. The cluster is queried only while a browser has the page open.

mod cluster;
mod server;
mod traffic;

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr},
    process::ExitCode,
    sync::Arc,
};

use announcer_cli::cluster::ClusterAccess;
use anyhow::Context;
use tokio::net::TcpListener;

use self::{cluster::ClusterReader, traffic::TrafficRecorder};

const DEFAULT_PORT: u16 = 7962;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Local port to listen on; 0 selects any free port [default: 7962, or any free port if that is in use]
    port: Option<u16>,
}

impl Args {
    /// Serves the dashboard until the process is interrupted.
    ///
    /// # Errors
    /// Fails if no cluster is configured, or if the port is in use. The page displays all later errors.
    pub(crate) async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let api = access.connect().await?;
        let listener = listen(self.port).await?;
        println!("The dashboard for {} is running. Press Ctrl-C to stop it.", api.url);
        println!("Open http://{}", listener.local_addr()?);
        let namespace = access.announcer_namespace();
        let traffic = Arc::new(TrafficRecorder::default());
        let routes = server::routes(Arc::new(ClusterReader::new(api.clone(), access.clone())), Arc::clone(&traffic));
        tokio::select! {
            result = axum::serve(listener, routes).into_future() => result.context("cannot serve the dashboard")?,
            () = traffic.record(&api, namespace) => {}
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn listen(port: Option<u16>) -> anyhow::Result<TcpListener> {
    let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let address = loopback(port.unwrap_or(DEFAULT_PORT));
    let result = match TcpListener::bind(address).await {
        // Typically the dashboard of another cluster.
        Err(error) if port.is_none() && error.kind() == ErrorKind::AddrInUse => TcpListener::bind(loopback(0)).await,
        result => result,
    };
    result.with_context(|| format!("cannot listen on {address}; pass another port, or 0 for any free port"))
}
