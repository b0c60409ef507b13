//! Access to the API server for commands that run on any machine, without an agent.

use std::{future::Future, path::PathBuf, time::Duration};

use announcer_core::state::{ClusterState, Kind};
use announcer_kube::{
    DEFAULT_NAMESPACE,
    client::{ApiServer, connect_with},
    watch::list,
};
use anyhow::{Context, ensure};
use kube::{
    Config,
    config::{KubeConfigOptions, Kubeconfig},
};

use super::kubeconfig;

const HEADING: &str = "Cluster options";

/// kubectl's connection flags. They are global, so they are accepted before and after a subcommand.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(about = None, long_about = None)]
pub struct ClusterAccess {
    /// Kubeconfig file [default: same as kubectl; in a pod, its ServiceAccount]
    // Not bound to KUBECONFIG, which may list several files. The client reads that variable if the flag is absent.
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME")]
    context: Option<String>,
    /// Namespace of the Services [default: the context's namespace]
    #[arg(long, short, global = true, help_heading = HEADING, value_name = "NAME")]
    namespace: Option<String>,
    /// Namespace in which announcer runs [default: announcer-system]
    #[arg(long, global = true, help_heading = HEADING, env = "POD_NAMESPACE", value_name = "NAME")]
    announcer_namespace: Option<String>,
    /// Kubeconfig cluster to use
    #[arg(long = "cluster", global = true, help_heading = HEADING, hide_short_help = true, value_name = "NAME")]
    kubeconfig_cluster: Option<String>,
    /// Kubeconfig user to use
    #[arg(long, global = true, help_heading = HEADING, hide_short_help = true, value_name = "NAME")]
    user: Option<String>,
    /// URL of the API server
    #[arg(long, short, global = true, help_heading = HEADING, hide_short_help = true, value_name = "URL")]
    server: Option<http::Uri>,
    /// Bearer token to use instead of the kubeconfig's credentials
    #[arg(long, global = true, help_heading = HEADING, hide_short_help = true, value_name = "TOKEN")]
    token: Option<String>,
    /// User to impersonate
    #[arg(long = "as", global = true, help_heading = HEADING, hide_short_help = true, value_name = "USER")]
    as_user: Option<String>,
    /// Group to impersonate; can be repeated
    #[arg(long, global = true, help_heading = HEADING, hide_short_help = true, value_name = "GROUP")]
    as_group: Vec<String>,
    /// Server name to verify in the API server's certificate
    #[arg(long, global = true, help_heading = HEADING, hide_short_help = true, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// Do not verify the API server's certificate
    #[arg(long, global = true, help_heading = HEADING, hide_short_help = true)]
    insecure_skip_tls_verify: bool,
    /// Maximum time to wait for data from the API server, such as 10s; 0 means no limit
    #[arg(long, global = true, help_heading = HEADING, hide_short_help = true, value_name = "DURATION",
          value_parser = parse_duration)]
    request_timeout: Option<Duration>,
}

impl ClusterAccess {
    /// Creates a client without sending a request. Like kubectl, tries `--kubeconfig`, the files in KUBECONFIG,
    /// `~/.kube/config`, and the pod's ServiceAccount.
    ///
    /// # Errors
    /// Fails if no cluster is configured, or if the configuration is invalid.
    pub async fn connect(&self) -> anyhow::Result<ApiServer> {
        Ok(connect_with(self.load().await?, self.kubeconfig.clone()).await?)
    }

    /// Reads the kubeconfig. Returns `None` if `--kubeconfig` is absent and the default files define no cluster.
    ///
    /// # Errors
    /// Fails if a file cannot be read or is malformed.
    pub fn read_kubeconfig(&self) -> anyhow::Result<Option<Kubeconfig>> {
        let Some(path) = &self.kubeconfig else { return kubeconfig::merge(&kubeconfig::default_paths()) };
        Kubeconfig::read_from(path).map(Some).with_context(|| format!("cannot load kubeconfig {}", path.display()))
    }

    async fn load(&self) -> anyhow::Result<Config> {
        let options = KubeConfigOptions {
            context: self.context.clone(),
            cluster: self.kubeconfig_cluster.clone(),
            user: self.user.clone(),
        };
        let file = self.read_kubeconfig()?;
        let proxy = file.as_ref().and_then(|file| kubeconfig::cluster_proxy(file, &options));
        let mut config = match (file, &self.server) {
            (Some(file), _) => Config::from_custom_kubeconfig(file, &options)
                .await
                .context("cannot use the kubeconfig; see `kubectl config get-contexts`")?,
            (None, Some(server)) => Config::new(server.clone()),
            (None, None) => return self.in_cluster(),
        };
        self.apply_overrides(&mut config);
        let proxy = proxy.or_else(|| kubeconfig::environment_proxy(&config.cluster_url));
        let proxy = proxy.map(|url| url.parse()).transpose();
        config.proxy_url = proxy.context("invalid proxy URL; check the kubeconfig's proxy-url, or HTTPS_PROXY")?;
        Ok(config)
    }

    /// Uses the pod's ServiceAccount, unless the user meant another cluster.
    fn in_cluster(&self) -> anyhow::Result<Config> {
        let is_set = |name| kubeconfig::variable(&[name]).is_some();
        ensure!(
            is_set("KUBERNETES_SERVICE_HOST") && !is_set("KUBECONFIG") && self.context.is_none(),
            "no cluster is configured in {}; pass --kubeconfig, or set KUBECONFIG",
            super::table::list(kubeconfig::default_paths().iter().map(|path| path.display()))
        );
        let mut config = Config::incluster().context("cannot use the pod's ServiceAccount; pass --kubeconfig")?;
        self.apply_overrides(&mut config);
        Ok(config)
    }

    fn apply_overrides(&self, config: &mut Config) {
        if let Some(server) = &self.server {
            config.cluster_url = server.clone();
        }
        if let Some(token) = &self.token {
            config.auth_info = kube::config::AuthInfo { token: Some(token.clone().into()), ..Default::default() };
        }
        if let Some(user) = &self.as_user {
            config.auth_info.impersonate = Some(user.clone());
        }
        if !self.as_group.is_empty() {
            config.auth_info.impersonate_groups = Some(self.as_group.clone());
        }
        if let Some(name) = &self.tls_server_name {
            config.tls_server_name = Some(name.clone());
        }
        if let Some(timeout) = self.request_timeout {
            config.read_timeout = Some(timeout).filter(|timeout| !timeout.is_zero());
        }
        config.accept_invalid_certs |= self.insecure_skip_tls_verify;
    }

    /// Returns the namespace of announcer's pods and Leases.
    #[must_use]
    pub fn announcer_namespace(&self) -> &str {
        self.announcer_namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or(DEFAULT_NAMESPACE)
    }

    /// Returns the namespace of the user's Services: the value of `-n`, or the context's default.
    #[must_use]
    pub fn namespace(&self, api: &ApiServer) -> String {
        self.explicit_namespace().unwrap_or(api.client.default_namespace()).to_owned()
    }

    /// Returns the flags that make another command select the same installation. Credentials are omitted.
    #[must_use]
    pub fn selection_flags(&self) -> Vec<String> {
        let flags = [
            ("kubeconfig", self.kubeconfig.as_ref().map(|path| path.display().to_string())),
            ("context", self.context.clone()),
            ("cluster", self.kubeconfig_cluster.clone()),
            ("server", self.server.as_ref().map(ToString::to_string)),
            ("announcer-namespace", self.announcer_namespace.clone()),
        ];
        flags.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value?))).collect()
    }

    /// Returns the value of `-n`, if the flag was passed.
    #[must_use]
    pub fn explicit_namespace(&self) -> Option<&str> {
        self.namespace.as_deref()
    }

    /// Runs `query` with a client for the API server. Must not be called from async code.
    pub fn with_api<T, F: Future<Output = anyhow::Result<T>>>(
        &self,
        query: impl FnOnce(ApiServer) -> F,
    ) -> anyhow::Result<T> {
        block_on(async {
            let api = self.connect().await?;
            let url = api.url.clone();
            query(api).await.with_context(|| format!("cannot read the cluster state from {url}"))
        })
    }

    /// Reads the cluster state that an agent would watch; see [`list::read`].
    pub async fn state(&self, api: &ApiServer, optional: &[Kind]) -> anyhow::Result<ClusterState> {
        Ok(list::read(api, self.announcer_namespace(), optional).await?)
    }
}

/// Runs an async command from a program that has no async runtime.
pub fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("cannot start the async runtime")?.block_on(command)
}

/// Parses a duration as kubectl does: `90s`, `1m30s`, or a number of seconds.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let with_unit = || Duration::try_from(text.parse::<jiff::SignedDuration>().ok()?).ok();
    let duration = text.parse().ok().map(Duration::from_secs).or_else(with_unit);
    duration.ok_or_else(|| "expected a duration such as 30s or 5m".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KUBECONFIG: &str = "{apiVersion: v1, kind: Config, current-context: home, users: [{name: me, user: {}}], \
        clusters: [{name: a, cluster: {server: 'http://192.0.2.1'}}, {name: b, cluster: {server: 'http://192.0.2.2'}}], \
        contexts: [{name: home, context: {cluster: a, user: me}}, \
                   {name: lab, context: {cluster: b, user: me, namespace: media}}]}";

    #[tokio::test]
    async fn context_selects_server_and_default_namespace() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, KUBECONFIG).unwrap();
        let mut access = ClusterAccess { kubeconfig: Some(file.path().into()), ..ClusterAccess::default() };
        let api = access.connect().await.unwrap();
        assert_eq!((api.url.as_str(), access.namespace(&api).as_str()), ("http://192.0.2.1/", "default"));
        access.context = Some("lab".to_owned());
        let api = access.connect().await.unwrap();
        assert_eq!((api.url.as_str(), access.namespace(&api).as_str()), ("http://192.0.2.2/", "media"));
        access.namespace = Some("web".to_owned());
        assert_eq!(access.namespace(&api), "web");
        access.context = Some("missing".to_owned());
        assert!(format!("{:#}", access.connect().await.unwrap_err()).contains("missing"));
    }

    #[test]
    fn parses_durations_like_kubectl() {
        for text in ["90", "90s", "1m30s"] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(90)));
        }
        assert!(parse_duration("-1s").is_err() && parse_duration("soon").is_err());
    }
}
