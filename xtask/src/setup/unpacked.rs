//! Unpacks Debian packages into the target directory instead of installing them, which would start their daemons on the
//! host.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use super::apt::Apt;
use crate::progress;
use crate::workspace::Workspace;

/// A set of executables that are extracted from Debian packages, along with any missing dependencies, without
/// installing the packages.
#[derive(Debug)]
pub(crate) struct Unpacked {
    /// Name of the set and of its directory.
    name: &'static str,
    packages: &'static [&'static str],
    /// The executables to provide. Each must exit immediately when run with `--version`, even if it does not support
    /// that flag.
    programs: &'static [&'static str],
    about: &'static str,
}

/// The DNS server of the ecosystem tests.
pub(crate) const KNOT: Unpacked =
    Unpacked { name: "knot", packages: &["knot"], programs: &["knotd"], about: "Knot DNS (knotd)" };

/// Prometheus, which scrapes the metrics and validates them and the alert rules.
pub(crate) const PROMETHEUS: Unpacked = Unpacked {
    name: "prometheus",
    packages: &["prometheus"],
    programs: &["prometheus", "promtool"],
    about: "prometheus and promtool",
};

/// firewalld, and a D-Bus daemon for it. `dbus-daemon` works only with the same version of its library.
pub(crate) const FIREWALLD: Unpacked = Unpacked {
    name: "firewalld",
    packages: &["firewalld", "dbus-daemon", "libdbus-1-3"],
    programs: &["firewalld", "dbus-daemon"],
    about: "firewalld and dbus-daemon",
};

/// A container registry, and skopeo to push images to it.
pub(crate) const REGISTRY: Unpacked = Unpacked {
    name: "registry",
    packages: &["docker-registry", "skopeo"],
    programs: &["docker-registry", "skopeo"],
    about: "docker-registry and skopeo",
};

/// The Lua version that Argo CD uses for health checks.
pub(crate) const LUA: Unpacked =
    Unpacked { name: "lua", packages: &["lua5.1"], programs: &["lua5.1"], about: "lua5.1" };

/// tshark, which validates packet captures.
pub(crate) const WIRESHARK: Unpacked =
    Unpacked { name: "wireshark", packages: &["tshark"], programs: &["tshark"], about: "tshark" };

/// A headless browser for the dashboard. The binary is in /usr/lib/chromium; the wrapper in /usr/bin works only if
/// installed.
pub(crate) const CHROMIUM: Unpacked = Unpacked {
    name: "chromium",
    // The browser looks for its data files next to itself, even if the host has them.
    packages: &["chromium-headless-shell", "chromium-common"],
    programs: &["chromium-headless-shell"],
    about: "chromium-headless-shell",
};

/// Router advertisement and DHCP daemons that are common in home routers and data centres, and a DHCP client to
/// compare announcer with.
pub(crate) const ROUTERS: Unpacked = Unpacked {
    name: "routers",
    packages: &["radvd", "dnsmasq-base", "kea-dhcp4-server", "isc-dhcp-client"],
    programs: &["radvd", "dnsmasq", "kea-dhcp4", "dhclient"],
    about: "radvd, dnsmasq, kea-dhcp4 and dhclient",
};

/// BGP implementations: FRR (also used by UniFi gateways), BIRD and GoBGP.
pub(crate) const BGP: Unpacked = Unpacked {
    name: "bgp",
    packages: &["frr", "bird2", "gobgpd"],
    programs: &["zebra", "bgpd", "bfdd", "bird", "birdc", "gobgpd", "gobgp"],
    about: "FRR (zebra, bgpd, bfdd), BIRD (bird, birdc) and GoBGP (gobgpd, gobgp)",
};

/// An HTTP proxy and a SOCKS proxy, for the kubeconfig's `proxy-url`.
pub(crate) const PROXIES: Unpacked = Unpacked {
    name: "proxies",
    packages: &["tinyproxy-bin", "microsocks"],
    programs: &["tinyproxy", "microsocks"],
    about: "tinyproxy and microsocks",
};

/// An FTP server, and a TURN server with its test client and peer. Both servers need port ranges.
pub(crate) const RANGE_SERVERS: Unpacked = Unpacked {
    name: "range-servers",
    packages: &["vsftpd", "coturn"],
    programs: &["vsftpd", "turnserver", "turnutils_uclient", "turnutils_peer"],
    about: "vsftpd and coturn (turnserver, turnutils_uclient, turnutils_peer)",
};

/// faketime, which simulates wall clock jumps for one process.
pub(crate) const CLOCK: Unpacked =
    Unpacked { name: "faketime", packages: &["faketime"], programs: &["faketime"], about: "faketime and its library" };

/// Load generators for TCP and HTTP.
pub(crate) const LOAD: Unpacked =
    Unpacked { name: "load", packages: &["iperf3", "wrk"], programs: &["iperf3", "wrk"], about: "iperf3 and wrk" };

/// The web server of the lab's gateway case and of `bench lab`.
pub(crate) const NGINX: Unpacked =
    Unpacked { name: "nginx", packages: &["nginx"], programs: &["nginx"], about: "nginx" };

/// The container runtime for the kubelets, and the CNI plugins, which the Multus recipe also needs.
pub(crate) const CONTAINERD: Unpacked = Unpacked {
    name: "containerd",
    packages: &["containerd", "containernetworking-plugins"],
    programs: &["containerd", "ctr", "runc"],
    about: "containerd, ctr and runc (with the CNI plugins in ../containerd/usr/lib/cni)",
};

/// A wrapper script that adds the unpacked binaries and libraries to the search paths and runs an executable. The
/// script still works if the directory tree is moved.
const START: &str = r#"#!/bin/sh
root=$(dirname "$0")/../ROOT
for libraries in "$root"/usr/lib/*-linux-gnu "$root"/usr/lib/*-linux-gnu/frr "$root"/usr/lib/*-linux-gnu/pulseaudio "$root"/lib/*-linux-gnu; do
    LD_LIBRARY_PATH=$libraries${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
done
# The lab runs as root, so Python must not write its cache into the checkout.
export PYTHONDONTWRITEBYTECODE=1
export LD_LIBRARY_PATH PATH="$root/usr/lib/chromium:$root/usr/sbin:$root/sbin:$root/usr/bin:$root/usr/lib/frr:$PATH"
exec PROGRAM "$@"
"#;

impl Unpacked {
    /// Returns a description of the executables, unless all of them are in target/kube/bin and work.
    pub(super) fn missing(&self, workspace: &Workspace) -> Option<&'static str> {
        let bin = workspace.kube().join("bin");
        self.programs.iter().any(|program| !starts(&bin.join(program))).then_some(self.about)
    }

    /// Unpacks the packages and writes wrappers to target/kube/bin, unless working ones exist. Returns whether anything
    /// changed.
    ///
    /// # Errors
    /// Fails if the packages cannot be downloaded or an executable does not run.
    pub(crate) fn ensure(&self, workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
        if self.missing(workspace).is_none() {
            return Ok(false);
        }
        let bin = workspace.kube().join("bin");
        let root = workspace.kube().join(self.name);
        eprintln!("setup: unpacking Debian packages {} into {}", self.packages.join(", "), root.display());
        // Remove leftovers from an interrupted run.
        let _ = fs::remove_dir_all(&root);
        let archives = root.join("archives");
        apt.download(self.packages, &archives)?;
        for entry in fs::read_dir(&archives).with_context(|| format!("cannot read {}", archives.display()))? {
            let package = entry.with_context(|| format!("cannot read {}", archives.display()))?.path();
            if package.extension().is_some_and(|ending| ending == "deb") {
                progress::step("unpacking the package", Command::new("dpkg-deb").arg("-x").arg(&package).arg(&root))?;
            }
        }
        fs::create_dir_all(&bin).with_context(|| format!("cannot create {}", bin.display()))?;
        for name in self.programs {
            let program = bin.join(name);
            fs::write(&program, START.replace("ROOT", self.name).replace("PROGRAM", name))
                .and_then(|()| fs::set_permissions(&program, fs::Permissions::from_mode(0o755)))
                .with_context(|| format!("cannot write {}", program.display()))?;
            if !starts(&program) {
                bail!("cannot run {} after unpacking it; run it with --version to see the error", program.display());
            }
        }
        Ok(true)
    }
}

/// Returns whether an executable can be run. It fails to start if a host library that it needs has been removed.
fn starts(program: &Path) -> bool {
    /// The lowest exit code that shells and the dynamic linker use for a missing executable or library.
    const NOT_STARTED: i32 = 126;
    let output = Command::new(program).arg("--version").output();
    output.is_ok_and(|output| output.status.code().is_some_and(|code| code < NOT_STARTED))
}
