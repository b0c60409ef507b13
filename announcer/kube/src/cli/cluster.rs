//! Access to the API server for commands that run on any machine, without an agent.

use std::{future::Future, path::PathBuf};

use announcer_core::state::{ClusterState, Kind};
use anyhow::Context;

use crate::{
    DEFAULT_NAMESPACE,
    client::{ApiServer, connect_like_kubectl},
    watch::list,
};

#[derive(Debug, clap::Args)]
pub struct ClusterAccess {
    /// Kubeconfig file [default: same as kubectl; in a pod, its ServiceAccount]
    // Not bound to KUBECONFIG, which may list several files. The client reads that variable if the flag is absent.
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Namespace in which announcer runs [default: announcer-system]
    #[arg(long, env = "POD_NAMESPACE", value_name = "NAME")]
    announcer_namespace: Option<String>,
}

impl ClusterAccess {
    /// Runs `query` with a client for the API server.
    pub fn with_api<T, F: Future<Output = anyhow::Result<T>>>(
        &self,
        query: impl FnOnce(ApiServer) -> F,
    ) -> anyhow::Result<T> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.context("cannot start the async runtime")?.block_on(async {
            let api = connect_like_kubectl(self.kubeconfig.clone()).await?;
            let url = api.url.clone();
            query(api).await.with_context(|| format!("cannot read the cluster state from {url}"))
        })
    }

    /// Reads the cluster state that an agent would watch; see [`list::read`].
    pub async fn state(&self, api: &ApiServer, optional: &[Kind]) -> anyhow::Result<ClusterState> {
        Ok(list::read(api, self.announcer_namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE), optional).await?)
    }
}
