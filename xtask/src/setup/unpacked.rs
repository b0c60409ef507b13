//! Debian packages that are unpacked beside the lab's other programs and not installed: installed, their servers would run on
//! this machine itself, at once and after every boot.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use super::apt::Apt;
use crate::progress;
use crate::workspace::Workspace;

/// Programs that are unpacked together, with all that they need and this machine has not.
#[derive(Debug)]
pub(crate) struct Unpacked {
    /// Also the name of the directory.
    name: &'static str,
    packages: &'static [&'static str],
    /// Each ends at once with `--version`, whether it knows that or not.
    programs: &'static [&'static str],
    about: &'static str,
}

/// The DNS server of the ecosystem tests.
pub(crate) const KNOT: Unpacked =
    Unpacked { name: "knot", packages: &["knot"], programs: &["knotd"], about: "knotd of Knot DNS" };

/// What reads the metrics, and checks their form and the alert rules.
pub(crate) const PROMETHEUS: Unpacked = Unpacked {
    name: "prometheus",
    packages: &["prometheus"],
    programs: &["prometheus", "promtool"],
    about: "prometheus and promtool",
};

/// Where a release's image goes, and what brings it there.
pub(crate) const REGISTRY: Unpacked = Unpacked {
    name: "registry",
    packages: &["docker-registry", "skopeo"],
    programs: &["docker-registry", "skopeo"],
    about: "docker-registry and skopeo",
};

/// The language of Argo CD's health checks, in the version that it has.
pub(crate) const LUA: Unpacked =
    Unpacked { name: "lua", packages: &["lua5.1"], programs: &["lua5.1"], about: "lua5.1" };

/// What reads captures.
pub(crate) const WIRESHARK: Unpacked =
    Unpacked { name: "wireshark", packages: &["tshark"], programs: &["tshark"], about: "tshark" };

/// What opens the status page. Its program is apart from the others; what they have in /usr/bin only starts an installed one.
pub(crate) const CHROMIUM: Unpacked = Unpacked {
    name: "chromium",
    packages: &["chromium-headless-shell"],
    programs: &["chromium-headless-shell"],
    about: "chromium-headless-shell",
};

/// Router advertisements and DHCP, as home routers and data centres have them.
pub(crate) const ROUTERS: Unpacked = Unpacked {
    name: "routers",
    packages: &["radvd", "dnsmasq-base", "kea-dhcp4-server"],
    programs: &["radvd", "dnsmasq", "kea-dhcp4"],
    about: "radvd, dnsmasq and kea-dhcp4",
};

/// BGP as routers speak it: FRR, which UniFi's gateways have, BIRD and GoBGP.
pub(crate) const BGP: Unpacked = Unpacked {
    name: "bgp",
    packages: &["frr", "bird2", "gobgpd"],
    programs: &["zebra", "bgpd", "bfdd", "bird", "birdc", "gobgpd", "gobgp"],
    about: "zebra, bgpd and bfdd of FRR, bird and birdc, gobgpd and gobgp",
};

/// A wall clock that jumps, for one process.
pub(crate) const CLOCK: Unpacked =
    Unpacked { name: "faketime", packages: &["faketime"], programs: &["faketime"], about: "faketime and its library" };

/// What kubelets start containers with.
pub(crate) const CONTAINERD: Unpacked = Unpacked {
    name: "containerd",
    packages: &["containerd", "containernetworking-plugins"],
    programs: &["containerd", "ctr", "runc"],
    about: "containerd and ctr, runc, and beside them ../containerd/usr/lib/cni with CNI's plugins",
};

/// Starts the program with the others and the libraries that were unpacked with it, wherever the target directory lies.
const START: &str = r#"#!/bin/sh
root=$(dirname "$0")/../ROOT
for libraries in "$root"/usr/lib/*-linux-gnu "$root"/usr/lib/*-linux-gnu/frr "$root"/usr/lib/*-linux-gnu/pulseaudio "$root"/lib/*-linux-gnu; do
    LD_LIBRARY_PATH=$libraries${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
done
export LD_LIBRARY_PATH PATH="$root/usr/lib/chromium:$root/usr/sbin:$root/usr/bin:$root/usr/lib/frr:$PATH"
exec PROGRAM "$@"
"#;

impl Unpacked {
    /// Makes sure that the programs are beside the lab's others.
    ///
    /// # Errors
    /// The packages cannot be had, or a program does not start.
    pub(crate) fn ensure(&self, workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
        let bin = workspace.kube().join("bin");
        if self.programs.iter().all(|program| starts(&bin.join(program))) {
            return Ok(false);
        }
        if !Path::new("/usr/bin/apt-get").exists() {
            bail!("missing on this machine: {}. Put them, or links to them, into {}", self.about, bin.display());
        }
        let root = workspace.kube().join(self.name);
        eprintln!("set-up unpacks Debian's packages {} into {}", self.packages.join(", "), root.display());
        // What an interrupted run left.
        let _ = fs::remove_dir_all(&root);
        let archives = root.join("archives");
        apt.download(self.packages, &archives)?;
        for entry in fs::read_dir(&archives).with_context(|| format!("cannot read {}", archives.display()))? {
            let package = entry.with_context(|| format!("cannot read {}", archives.display()))?.path();
            if package.extension().is_some_and(|ending| ending == "deb") {
                progress::step("unpacking it", Command::new("dpkg-deb").arg("-x").arg(&package).arg(&root))?;
            }
        }
        fs::create_dir_all(&bin).with_context(|| format!("cannot make {}", bin.display()))?;
        for name in self.programs {
            let program = bin.join(name);
            fs::write(&program, START.replace("ROOT", self.name).replace("PROGRAM", name))
                .and_then(|()| fs::set_permissions(&program, fs::Permissions::from_mode(0o755)))
                .with_context(|| format!("cannot write {}", program.display()))?;
            if !starts(&program) {
                bail!("{} was unpacked and does not start: run it with --version to see why", program.display());
            }
        }
        Ok(true)
    }
}

/// It does not when a library of the machine's own has gone since.
fn starts(program: &Path) -> bool {
    /// Shells and the dynamic linker report so that there is no such program, or no such library.
    const NOT_STARTED: i32 = 126;
    let output = Command::new(program).arg("--version").output();
    output.is_ok_and(|output| output.status.code().is_some_and(|code| code < NOT_STARTED))
}
