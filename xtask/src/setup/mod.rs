//! Detects, reports and installs missing dependencies. Takes less than a second if nothing is missing.

mod apt;
mod bpf_linker;
mod cargo_tool;
mod cross;
mod go;
mod io;
mod kernels;
mod qemu;
mod rust_src;
mod separate_apt;
mod shared;
mod unpacked;

use std::time::Instant;

use anyhow::{Result, bail};

pub(crate) use apt::{Apt, Tool, find_program};
pub(crate) use cargo_tool::{CARGO_DENY, MDBOOK, MDBOOK_MERMAID};
pub(crate) use cross::{emulator, ensure as cross, has_library};
pub(crate) use go::Go;

use crate::image::Platform;
use crate::workspace::Workspace;
use crate::{kube, progress};

/// A group of dependencies that a command requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// The tools for building the agent and its eBPF programs.
    Build,
    /// The binaries for running a Kubernetes API server.
    Kube,
    /// The API server and kubectl of another Kubernetes version. They use the etcd of [`Need::Kube`].
    KubeVersion(kube::Version),
    /// The tools for creating network namespaces and sending traffic through them.
    Lab,
    /// The DHCP, router advertisement, BGP, proxy, FTP and TURN daemons that run in the test lab.
    Routers,
    /// kube-proxy, and the tools for installing NAT rules on the test lab's nodes.
    Proxy,
    /// Third-party software that integrates with announcer, such as external-dns and Prometheus.
    Dns,
    /// The kubelet, a container runtime and the other components for running real pods.
    Kubelets,
    /// QEMU and the kernels for the VM tests.
    Vm,
    /// The load generators and the web server of `bench lab`.
    Load,
    /// cargo-deny, which checks the dependencies' licences and sources.
    Lint,
    /// cargo-fuzz, and the C++ compiler that builds libFuzzer.
    Fuzz,
}

impl Need {
    /// The dependency groups that `cargo xtask setup` installs. The others are excluded, because only the lint, the
    /// opt-in test suites and the benchmarks need them.
    pub(crate) const DEFAULT: [Self; 6] = [Self::Build, Self::Kube, Self::Lab, Self::Routers, Self::Proxy, Self::Vm];
}

/// The C toolchain, which is needed to build the agent's `ring` dependency.
const BUILD_TOOLS: &[Tool] = &[Tool::new("cc", "gcc libc6-dev")];
/// The tools that the lab needs. `ip` creates the namespaces, `ethtool` configures offloads, `nft` provides the
/// benchmark baseline, and clients use `arping` and `curl`.
const LAB_TOOLS: &[Tool] = &[
    Tool::new("ip", "iproute2"),
    Tool::new("nft", "nftables"),
    Tool::new("ethtool", "ethtool"),
    Tool::new("arping", "arping"),
    Tool::new("curl", "curl"),
];
/// QEMU, the tools that unpack kernel packages, and the AppArmor profile loader.
const VM_TOOLS: &[Tool] = &[
    Tool::new("qemu-system-x86_64", "qemu-system-x86"),
    Tool::new("dpkg-deb", "dpkg"),
    Tool::new("xz", "xz-utils"),
    Tool::new("apparmor_parser", "apparmor"),
];

/// Tools that kube-proxy and the simulated CNIs use to install their rules.
const PROXY_TOOLS: &[Tool] = &[Tool::new("nft", "nftables"), Tool::new("iptables", "iptables")];

/// The interpreter that firewalld's scripts name.
const ECOSYSTEM_TOOLS: &[Tool] = &[Tool::new("/usr/bin/python3", "python3")];

/// The compiler for libFuzzer.
const FUZZ_TOOLS: &[Tool] = &[Tool::new("c++", "g++")];

/// Installs the missing dependencies of `needs`.
///
/// # Errors
/// Fails if a dependency cannot be installed. The error includes the command to install it manually.
pub(crate) fn run(workspace: &Workspace, needs: &[Need]) -> Result<()> {
    let started = Instant::now();
    let _lock = workspace.lock()?;
    shared::take(workspace);
    let mut apt = Apt::new();
    let tools = |need: Need, tools: &'static [Tool]| if needs.contains(&need) { tools } else { &[] };
    let wanted = [
        tools(Need::Build, BUILD_TOOLS),
        tools(Need::Lab, LAB_TOOLS),
        tools(Need::Proxy, PROXY_TOOLS),
        tools(Need::Dns, ECOSYSTEM_TOOLS),
        tools(Need::Vm, VM_TOOLS),
        tools(Need::Fuzz, FUZZ_TOOLS),
    ];
    let mut packages = missing_packages(&wanted.concat());
    if needs.contains(&Need::Build) {
        packages.extend(bpf_linker::missing_package(&apt)?);
    }
    let mut changed = apt.install(&packages)?;
    if needs.contains(&Need::Build) {
        changed |= rust_src::ensure(workspace, &mut apt)?;
        changed |= bpf_linker::ensure(workspace, &mut apt)?;
    }
    if needs.contains(&Need::Kube) {
        changed |= kube::ensure(workspace, &mut apt)?;
    }
    for need in needs {
        if let Need::KubeVersion(version) = need {
            changed |= version.ensure(workspace, &mut apt)?;
        }
    }
    if needs.contains(&Need::Routers) {
        changed |= unpacked::ROUTERS.ensure(workspace, &mut apt)?;
        changed |= unpacked::BGP.ensure(workspace, &mut apt)?;
        changed |= unpacked::PROXIES.ensure(workspace, &mut apt)?;
        changed |= unpacked::RANGE_SERVERS.ensure(workspace, &mut apt)?;
        changed |= unpacked::CLOCK.ensure(workspace, &mut apt)?;
    }
    if needs.contains(&Need::Proxy) {
        changed |= kube::ensure_proxy(workspace, &mut apt)?;
    }
    if needs.contains(&Need::Dns) {
        changed |= unpacked::KNOT.ensure(workspace, &mut apt)?;
        changed |= unpacked::PROMETHEUS.ensure(workspace, &mut apt)?;
        changed |= unpacked::WIRESHARK.ensure(workspace, &mut apt)?;
        changed |= unpacked::CHROMIUM.ensure(workspace, &mut apt)?;
        changed |= unpacked::FIREWALLD.ensure(workspace, &mut apt)?;
        changed |= unpacked::CONTAINERD.ensure(workspace, &mut apt)?;
        changed |= unpacked::LUA.ensure(workspace, &mut apt)?;
        changed |= kube::definitions::ensure(workspace, &mut apt)?;
        changed |= kube::ensure_ecosystem(workspace, &mut apt)?;
    }
    if needs.contains(&Need::Kubelets) {
        changed |= unpacked::CONTAINERD.ensure(workspace, &mut apt)?;
        changed |= unpacked::REGISTRY.ensure(workspace, &mut apt)?;
        changed |= kube::ensure_kubelets(workspace, &mut apt)?;
        changed |= kube::ensure_release_tools(workspace)?;
    }
    if needs.contains(&Need::Vm) {
        changed |= kernels::ensure(workspace)?;
        changed |= qemu::ensure(workspace);
    }
    if needs.contains(&Need::Load) {
        changed |= unpacked::LOAD.ensure(workspace, &mut apt)?;
    }
    if needs.contains(&Need::Lint) {
        changed |= CARGO_DENY.ensure(workspace)?;
    }
    if needs.contains(&Need::Fuzz) {
        changed |= cargo_tool::CARGO_FUZZ.ensure(workspace)?;
    }
    shared::keep(workspace, changed);
    if changed {
        eprintln!("setup: finished in {}", progress::elapsed(started.elapsed()));
    }
    Ok(())
}

/// Returns the Debian packages that this host lacks to build the agent for `platforms`.
///
/// # Errors
/// Fails if the Rust compiler's LLVM version is unknown or unsupported.
pub(crate) fn missing_build_packages(platforms: &[Platform]) -> Result<Vec<String>> {
    let mut packages = missing_packages(BUILD_TOOLS);
    packages.extend(bpf_linker::missing_package(&Apt::new())?);
    packages.extend(platforms.iter().copied().flat_map(cross::missing_packages));
    Ok(packages)
}

fn missing_packages(tools: &[Tool]) -> Vec<String> {
    tools
        .iter()
        .filter(|tool| !tool.is_installed())
        .flat_map(|tool| tool.packages.split(' ').map(String::from))
        .collect()
}

/// Checks that the process runs as root.
///
/// # Errors
/// Fails if the process does not run as root. The error includes the sudo command to use.
pub(crate) fn require_root(command: &str) -> Result<()> {
    if apt::is_root() {
        return Ok(());
    }
    bail!(
        "{command} requires root to create network namespaces and load eBPF programs. Run:\n  sudo \
         --preserve-env=PATH,HOME,RUSTUP_HOME,CARGO_HOME {command}"
    )
}
