//! Knot DNS with one zone that accepts dynamic updates (RFC 2136) signed with TSIG (RFC 8945).

use std::{fs, net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::{Context, ensure};

use crate::support::{
    kube::{self, Binaries},
    lab::{Lab, Namespace, Process},
    wait::wait_for,
};

/// Name and algorithm of the TSIG key.
pub(super) const KEY: &str = "external-dns";
pub(super) const ALGORITHM: &str = "hmac-sha256";

/// An authoritative DNS server. Stopped on drop.
#[derive(Debug)]
pub(super) struct NameServer {
    pub(super) listen: SocketAddr,
    pub(super) zone: String,
    /// The TSIG secret, in base64.
    pub(super) secret: String,
    process: Process,
}

impl NameServer {
    /// Returns the path of the Knot DNS binary, if `cargo xtask` has fetched it.
    pub(super) fn program() -> Option<PathBuf> {
        Binaries::other("knotd")
    }

    /// Serves an empty zone in namespace `inside` and waits until the server accepts connections.
    pub(super) fn start(lab: &Lab, inside: &Namespace, listen: SocketAddr, zone: &str) -> anyhow::Result<Self> {
        let directory = lab.run.directory().join("knot");
        fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
        let secret = kube::token()?;
        // The negative caching TTL is one second.
        let records = format!(
            "$ORIGIN {zone}.\n$TTL 60\n@ SOA ns hostmaster 1 3600 600 86400 1\n@ NS ns\nns A {}\n",
            listen.ip()
        );
        fs::write(directory.join("zone"), records)?;
        let config = directory.join("knot.conf");
        fs::write(&config, configuration(&directory.display().to_string(), listen, zone, &secret))?;
        let mut command = inside.command(Self::program().context("knotd is not installed")?);
        command.arg("--config").arg(&config);
        let mut process = Process::start(lab.run, "knotd", command)?;
        wait_for("the DNS server is listening", Duration::from_secs(10), || {
            ensure!(process.ended()?.is_none(), "knotd exited: {}", process.log());
            Ok(inside.run(|| std::net::TcpStream::connect_timeout(&listen, Duration::from_millis(500))).is_ok())
        })?;
        Ok(Self { listen, zone: zone.to_owned(), secret, process })
    }

    /// Returns the last lines of the DNS server's log.
    pub(super) fn log_tail(&self) -> String {
        self.process.log_end(10)
    }
}

fn configuration(directory: &str, listen: SocketAddr, zone: &str, secret: &str) -> String {
    format!(
        "server:\n    \
             listen: {}@{}\n    \
             rundir: {directory}\n    \
             udp-workers: 1\n    \
             tcp-workers: 1\n    \
             background-workers: 1\n\
         log:\n  - target: stdout\n    \
             any: info\n\
         database:\n    \
             storage: {directory}\n\
         key:\n  - id: {KEY}\n    \
             algorithm: {ALGORITHM}\n    \
             secret: {secret}\n\
         acl:\n  - id: changes\n    \
             key: {KEY}\n    \
             action: [update, transfer]\n\
         zone:\n  - domain: {zone}\n    \
             file: {directory}/zone\n    \
             acl: changes\n",
        listen.ip(),
        listen.port(),
    )
}
