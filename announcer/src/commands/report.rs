//! `announcer report`: collects one node's diagnostics for a bug report.

use std::collections::BTreeMap;

use announcer_cli::show;
use serde::Serialize;
use serde_json::Value;

use crate::{
    config::PathFlags,
    observe::control::{self, path},
};

#[derive(Debug, clap::Args)]
pub(super) struct ReportQuery {
    #[command(flatten)]
    paths: PathFlags,
}

/// The output of `announcer report`. It contains the names and IPs of Services, nodes and conflicting hosts, but no
/// secrets: the settings include only the paths of key files.
#[derive(Debug, Serialize)]
struct SupportBundle {
    /// Version of this binary. If the command runs in the agent's pod, this is also the agent's version.
    version: &'static str,
    kernel: String,
    settings: BTreeMap<String, String>,
    status: Value,
    services: Value,
    metrics: Value,
}

impl ReportQuery {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let socket = self.paths.load()?.control_socket();
        // If the agent does not respond, include the error in the report.
        let request = |path| control::request(&socket, path).unwrap_or_else(|error| Value::String(error.to_string()));
        let kernel = nix::sys::utsname::uname()?;
        let kernel = [kernel.sysname(), kernel.release(), kernel.version(), kernel.machine()];
        let is_setting = |name: &String| name.starts_with("ANNOUNCER_") || name == "NODE_NAME";
        let settings = std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
        let report = SupportBundle {
            version: env!("CARGO_PKG_VERSION"),
            kernel: kernel.map(|part| part.to_string_lossy()).join(" "),
            settings: settings
                .filter(|(name, _)| is_setting(name))
                .map(|(name, value)| (name, value.to_string_lossy().into_owned()))
                .collect(),
            status: request(path::STATUS),
            services: request(path::SERVICES),
            metrics: request(path::METRICS),
        };
        show::write(&serde_saphyr::to_string(&report)?)
    }
}
