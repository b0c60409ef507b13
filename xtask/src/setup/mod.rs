//! Detects, reports and installs missing dependencies. Takes less than a second if nothing is missing.

mod apt;
mod bpf_linker;
mod cargo_tool;
mod cross;
mod go;
mod host;
mod io;
mod kernels;
mod qemu;
mod rust_src;
mod separate_apt;
mod shared;
mod unpacked;

use std::time::Instant;

use anyhow::{Result, bail};

pub(crate) use apt::{Apt, Tool, find_program, search_path};
pub(crate) use cargo_tool::{CARGO_DENY, MDBOOK, MDBOOK_MERMAID};
pub(crate) use cross::{emulator, ensure as cross, has_library};
pub(crate) use go::Go;
pub(crate) use kernels::Kernel;
use unpacked::Unpacked;

use crate::image::Platform;
use crate::workspace::Workspace;
use crate::{kube, progress};

/// A group of dependencies that a command requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// Permission to create network namespaces and load BPF programs, as root or with sudo.
    Root,
    /// The tools for building the agent and its eBPF programs.
    Build,
    /// The binaries for running a Kubernetes API server.
    Kube,
    /// The API server and kubectl of another Kubernetes version. They use the etcd of [`Need::Kube`].
    KubeVersion(kube::Version),
    /// The tools for creating network namespaces and sending traffic through them.
    Lab,
    /// The DHCP, router advertisement, BGP, proxy, HTTP, FTP and TURN daemons that run in the test lab.
    Routers,
    /// kube-proxy, and the tools for installing NAT rules on the test lab's nodes.
    Proxy,
    /// Third-party software that integrates with announcer, such as external-dns and Prometheus.
    Dns,
    /// The kubelet, a container runtime and the other components for running real pods.
    Kubelets,
    /// QEMU, and the other tools for the VM tests.
    Vm,
    /// A kernel for the VM tests.
    Kernel(Kernel),
    /// A QEMU that emulates an igb NIC.
    Igb,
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
    pub(crate) const DEFAULT: [Self; 8] = [
        Self::Build,
        Self::Kube,
        Self::Lab,
        Self::Routers,
        Self::Proxy,
        Self::Vm,
        Self::Kernel(Kernel::Oldest),
        Self::Kernel(Kernel::Stable),
    ];

    /// Returns the group's programs that are installed on the host.
    fn tools(self) -> &'static [Tool] {
        match self {
            Self::Build => BUILD_TOOLS,
            Self::Lab => LAB_TOOLS,
            Self::Proxy => PROXY_TOOLS,
            Self::Dns => ECOSYSTEM_TOOLS,
            Self::Vm => VM_TOOLS,
            Self::Fuzz => FUZZ_TOOLS,
            _ => &[],
        }
    }

    /// Returns the group's programs that are unpacked into the target directory.
    fn unpacked(self) -> &'static [Unpacked] {
        use unpacked::*;
        match self {
            Self::Routers => &[ROUTERS, BGP, PROXIES, RANGE_SERVERS, CLOCK, NGINX],
            Self::Dns => &[KNOT, PROMETHEUS, WIRESHARK, CHROMIUM, FIREWALLD, CONTAINERD, LUA],
            Self::Kubelets => &[CONTAINERD, REGISTRY],
            Self::Load => &[LOAD, NGINX],
            _ => &[],
        }
    }
}

/// The C toolchain, which is needed to build the agent's `ring` dependency.
const BUILD_TOOLS: &[Tool] = &[Tool::new("cc", "gcc libc6-dev")];
/// The tools that the lab needs. `ip` creates the namespaces, `ethtool` configures offloads, `nft` provides the
/// benchmark baseline, clients use `arping` and `curl`, and the migration cases commit with `git`.
const LAB_TOOLS: &[Tool] = &[
    Tool::new("ip", "iproute2"),
    Tool::new("nft", "nftables"),
    Tool::new("ethtool", "ethtool"),
    Tool::new("arping", "arping"),
    Tool::new("curl", "curl ca-certificates"),
    Tool::new("git", "git"),
];
/// QEMU, the tool that unpacks kernel modules, and the AppArmor profile loader.
const VM_TOOLS: &[Tool] = &[
    Tool::new("qemu-system-x86_64", "qemu-system-x86"),
    Tool::new("xz", "xz-utils"),
    Tool::new("apparmor_parser", "apparmor"),
];

/// Tools that kube-proxy and the simulated CNIs use to install their rules.
const PROXY_TOOLS: &[Tool] = &[Tool::new("nft", "nftables"), Tool::new("iptables", "iptables")];

/// The interpreter that firewalld's scripts name.
const ECOSYSTEM_TOOLS: &[Tool] = &[Tool::new("/usr/bin/python3", "python3")];

/// The compiler for libFuzzer.
const FUZZ_TOOLS: &[Tool] = &[Tool::new("c++", "g++")];

/// Installs the missing dependencies of `needs`. Every check, every password prompt and every apt download comes before
/// the first build.
///
/// # Errors
/// Fails if this machine cannot provide a dependency. The error says what to do instead.
pub(crate) fn run(workspace: &Workspace, needs: &[Need]) -> Result<()> {
    let needs = without_duplicates(needs);
    if needs.iter().any(|need| matches!(need, Need::Root | Need::Build | Need::Lab)) {
        host::require_linux()?;
    }
    let _lock = workspace.lock()?;
    shared::take(workspace);
    if !Apt::is_installed() {
        require_installed(workspace, &needs)?;
    }
    if needs.contains(&Need::Root) {
        host::require_disk_space(workspace)?;
        host::require_lab_privileges()?;
    }

    let started = Instant::now();
    let mut apt = Apt::new();
    let mut changed = apt.install(&missing_packages(&needs))?;
    let mut llvm = None;
    if needs.contains(&Need::Build) {
        changed |= rust_src::ensure(workspace, &mut apt)?;
        llvm = Some(bpf_linker::Llvm::find()?);
    }
    for need in &needs {
        changed |= download(workspace, &mut apt, *need)?;
    }
    for need in &needs {
        changed |= build(workspace, &mut apt, *need)?;
    }
    // The Go builds can need apt, so the linker comes last.
    if let Some(llvm) = llvm {
        changed |= bpf_linker::ensure(workspace, &llvm)?;
    }
    shared::keep(workspace, changed);
    if changed {
        eprintln!("setup: finished in {}", progress::elapsed(started.elapsed()));
    }
    Ok(())
}

/// Unpacks the Debian packages of `need`. Returns whether anything changed.
fn download(workspace: &Workspace, apt: &mut Apt, need: Need) -> Result<bool> {
    let mut changed = match need {
        Need::Kernel(kernel) => kernel.ensure(workspace, apt)?,
        Need::Igb => qemu::ensure(workspace),
        _ => false,
    };
    for programs in need.unpacked() {
        changed |= programs.ensure(workspace, apt)?;
    }
    Ok(changed)
}

/// Installs the tools of `need` that may have to be compiled. Returns whether anything changed.
fn build(workspace: &Workspace, apt: &mut Apt, need: Need) -> Result<bool> {
    Ok(match need {
        Need::Kube => kube::ensure(workspace, apt)?,
        Need::KubeVersion(version) => version.ensure(workspace, apt)?,
        Need::Proxy => kube::ensure_proxy(workspace, apt)?,
        Need::Dns => kube::definitions::ensure(workspace, apt)? | kube::ensure_ecosystem(workspace, apt)?,
        Need::Kubelets => kube::ensure_kubelets(workspace, apt)? | kube::ensure_release_tools(workspace)?,
        Need::Lint => CARGO_DENY.ensure(workspace)?,
        Need::Fuzz => cargo_tool::CARGO_FUZZ.ensure(workspace)?,
        _ => false,
    })
}

/// Checks that a system without apt already has every program of `needs`, and lists all that it lacks.
fn require_installed(workspace: &Workspace, needs: &[Need]) -> Result<()> {
    let mut steps = Vec::new();
    let tools = needs.iter().flat_map(|need| need.tools()).filter(|tool| !tool.is_installed());
    let tools = without_duplicates(&tools.map(|tool| tool.program).collect::<Vec<_>>());
    if !tools.is_empty() {
        steps.push(format!("Install these programs with your package manager: {}.", tools.join(", ")));
    }
    let unpacked = needs.iter().flat_map(|need| need.unpacked());
    let unpacked: Vec<&str> = unpacked.filter_map(|programs| programs.missing(workspace)).collect();
    if !unpacked.is_empty() {
        let bin = workspace.kube().join("bin");
        steps.push(format!("Copy or link these programs into {}: {}.", bin.display(), unpacked.join("; ")));
    }
    if steps.is_empty() {
        return Ok(());
    }
    bail!(
        "cannot install what is missing, because this system has no apt.\n{}\n{}",
        steps.join("\n"),
        host::container_remedy()
    )
}

/// Returns the Debian packages that this host lacks to build the agent for `platforms`.
pub(crate) fn missing_build_packages(platforms: &[Platform]) -> Vec<String> {
    let mut packages = missing_packages(&[Need::Build]);
    packages.extend(platforms.iter().copied().flat_map(cross::missing_packages));
    packages
}

fn missing_packages(needs: &[Need]) -> Vec<String> {
    let tools = needs.iter().flat_map(|need| need.tools()).filter(|tool| !tool.is_installed());
    without_duplicates(&tools.flat_map(|tool| tool.packages.split(' ').map(String::from)).collect::<Vec<_>>())
}

/// Keeps the first occurrence of each item.
fn without_duplicates<T: Clone + PartialEq>(items: &[T]) -> Vec<T> {
    let is_first = |(index, item): &(usize, &T)| !items[..*index].contains(item);
    items.iter().enumerate().filter(is_first).map(|(_, item)| item.clone()).collect()
}
