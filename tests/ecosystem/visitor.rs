//! A LAN client that resolves names through the C library and the LAN's DNS server.

use std::{
    collections::BTreeSet,
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

use crate::support::lab::{Lab, Namespace};

#[derive(Debug)]
pub(super) struct DnsClient<'a> {
    namespace: &'a Namespace,
    directory: PathBuf,
    server: IpAddr,
}

impl<'a> DnsClient<'a> {
    /// Configures the lab's first client to use `server` as its DNS server.
    pub(super) fn new(lab: &'a Lab, server: IpAddr) -> Self {
        Self { namespace: lab.client(), directory: lab.run.directory(), server }
    }

    /// Resolves a name. Returns an empty set if the name does not exist.
    pub(super) fn resolve(&self, name: &str) -> anyhow::Result<BTreeSet<IpAddr>> {
        let output = self.command("getent")?.args(["ahosts", name]).output().context("running getent")?;
        let text = String::from_utf8_lossy(&output.stdout);
        match output.status.code() {
            Some(0) => {
                let addresses = text.lines().filter_map(|line| line.split_whitespace().next());
                addresses.map(|address| Ok(address.parse()?)).collect()
            }
            // Exit code 2: name not found.
            Some(2) => Ok(BTreeSet::new()),
            _ => bail!("getent exited with {}: {}", output.status, String::from_utf8_lossy(&output.stderr)),
        }
    }

    /// Runs curl and returns the response body.
    pub(super) fn fetch(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = self.command("curl")?;
        command.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", "3"]).args(arguments);
        let output = command.output().context("running curl")?;
        if !output.status.success() {
            bail!("curl {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Builds a command that runs with private copies of `resolv.conf` and `nsswitch.conf`.
    fn command(&self, program: &str) -> anyhow::Result<Command> {
        let (resolver, order) = (self.directory.join("resolv.conf"), self.directory.join("nsswitch.conf"));
        fs::write(&resolver, format!("nameserver {}\noptions timeout:1 attempts:2\n", self.server))?;
        fs::write(&order, "hosts: dns\n")?;
        let mut command = self.namespace.command(program);
        let none: Option<&Path> = None;
        // SAFETY: the closure only makes system calls on paths that it owns, and they affect only the child's mounts.
        unsafe {
            std::os::unix::process::CommandExt::pre_exec(&mut command, move || {
                unshare(CloneFlags::CLONE_NEWNS)?;
                mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
                mount(Some(&resolver), "/etc/resolv.conf", none, MsFlags::MS_BIND, none)?;
                Ok(mount(Some(&order), "/etc/nsswitch.conf", none, MsFlags::MS_BIND, none)?)
            });
        }
        Ok(command)
    }
}
