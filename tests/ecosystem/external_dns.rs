//! Runs external-dns, configured as in its upstream manifest and RFC 2136 tutorial, but with a shorter sync interval.

use std::path::{Path, PathBuf};

use anyhow::Context;

use super::name_server::{ALGORITHM, KEY, NameServer};
use crate::support::{
    kube::{Binaries, ControlPlane},
    lab::{Lab, Namespace, Process},
};

/// An external-dns process that syncs a zone with Services. Stopped on drop.
#[derive(Debug)]
pub(super) struct ExternalDns {
    process: Process,
}

impl ExternalDns {
    /// Returns the path of the external-dns binary, if `cargo xtask` has built it.
    pub(super) fn program() -> Option<PathBuf> {
        Binaries::other("external-dns")
    }

    /// Starts external-dns with its ServiceAccount's token, so that the upstream RBAC rules apply.
    pub(super) fn start(
        lab: &Lab,
        control: &ControlPlane,
        inside: &Namespace,
        names: &NameServer,
    ) -> anyhow::Result<Self> {
        let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("ecosystem/external-dns.yaml");
        control.kubectl_checked(&["apply", "--server-side", "-f", &manifest.display().to_string()])?;
        let kubeconfig = control.kubeconfig_of(("default", "external-dns"), "external-dns")?;
        let mut command = inside.command(Self::program().context("external-dns is not installed")?);
        command.arg("--kubeconfig").arg(kubeconfig).args([
            "--source=service",
            "--interval=1s",
            "--policy=sync",
            "--registry=txt",
            "--txt-owner-id=home",
            "--provider=rfc2136",
            "--rfc2136-tsig-axfr",
            &format!("--domain-filter={}", names.zone),
            &format!("--rfc2136-zone={}", names.zone),
            &format!("--rfc2136-host={}", names.listen.ip()),
            &format!("--rfc2136-port={}", names.listen.port()),
            &format!("--rfc2136-tsig-keyname={KEY}"),
            &format!("--rfc2136-tsig-secret-alg={ALGORITHM}"),
            &format!("--rfc2136-tsig-secret={}", names.secret),
        ]);
        Ok(Self { process: Process::start(lab.run, "external-dns", command)? })
    }

    /// Returns the last lines of the external-dns log.
    pub(super) fn log_tail(&self) -> String {
        self.process.log_end(10)
    }
}
