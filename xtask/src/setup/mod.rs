//! Set-up: finds what is missing, says what it will install, installs it. Under a second when all is there.

mod apt;
mod bpf_linker;
mod cargo_tool;
mod cross;
mod go;
mod kernels;
mod rust_src;
mod shared;
mod unpacked;

use std::time::Instant;

use anyhow::{Result, bail};

pub(crate) use apt::{Apt, Tool};
pub(crate) use cargo_tool::CARGO_DENY;
pub(crate) use cross::{emulator, ensure as cross, has_library};
pub(crate) use go::Go;

use crate::workspace::Workspace;
use crate::{kube, progress};

/// What a command is going to do, and so what must be there for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// Build the agent and its eBPF programs.
    Build,
    /// Run an API server.
    Kube,
    /// Make namespaces and send packets through them.
    Lab,
    /// Have home routers' servers on the lab's LAN.
    Routers,
    /// Have others' rules for Services and their NAT on the lab's nodes.
    Proxy,
    /// Publish Services' addresses as others' software does.
    Dns,
    /// Run kubelets with containers.
    Kubelets,
    /// Boot other kernels.
    Vm,
    /// Check dependencies.
    Lint,
}

impl Need {
    /// All but `Dns` and `Kubelets`, which cost much and serve parts of the tests that run only when they are named.
    pub(crate) const USUAL: [Self; 7] =
        [Self::Build, Self::Kube, Self::Lab, Self::Routers, Self::Proxy, Self::Vm, Self::Lint];
}

/// ring, a dependency of the agent, compiles C.
const BUILD_TOOLS: &[Tool] = &[Tool::new("cc", "gcc libc6-dev")];
/// `ip` makes the lab's namespaces, `ethtool` sets their offloads, `nft` is what the benchmark compares with; a client there
/// uses the others as anybody would.
const LAB_TOOLS: &[Tool] = &[
    Tool::new("ip", "iproute2"),
    Tool::new("nft", "nftables"),
    Tool::new("ethtool", "ethtool"),
    Tool::new("arping", "arping"),
    Tool::new("curl", "curl"),
];
/// The machine that boots the kernels, what checks and unpacks their packages, and what loads a profile inside.
const VM_TOOLS: &[Tool] = &[
    Tool::new("qemu-system-x86_64", "qemu-system-x86"),
    Tool::new("dpkg-deb", "dpkg"),
    Tool::new("xz", "xz-utils"),
    Tool::new("apparmor_parser", "apparmor"),
];

/// kube-proxy works by them, and a CNI's rules are installed by them.
const PROXY_TOOLS: &[Tool] = &[Tool::new("nft", "nftables"), Tool::new("iptables", "iptables")];

/// Makes sure that all of `needs` can be done on this machine.
///
/// # Errors
/// Something cannot be installed. The message has the command to run.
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
        tools(Need::Vm, VM_TOOLS),
    ];
    let mut packages: Vec<String> = wanted
        .into_iter()
        .flatten()
        .filter(|tool| !tool.is_there())
        .flat_map(|tool| tool.packages.split(' ').map(String::from))
        .collect();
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
    if needs.contains(&Need::Routers) {
        changed |= unpacked::ROUTERS.ensure(workspace, &mut apt)?;
        changed |= unpacked::BGP.ensure(workspace, &mut apt)?;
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
        changed |= unpacked::LUA.ensure(workspace, &mut apt)?;
        changed |= kube::definitions::ensure(workspace, &mut apt)?;
        changed |= kube::ensure_ecosystem(workspace, &mut apt)?;
    }
    if needs.contains(&Need::Kubelets) {
        changed |= unpacked::CONTAINERD.ensure(workspace, &mut apt)?;
        changed |= unpacked::REGISTRY.ensure(workspace, &mut apt)?;
        changed |= kube::ensure_kubelets(workspace, &mut apt)?;
    }
    if needs.contains(&Need::Vm) {
        changed |= kernels::ensure(workspace)?;
    }
    if needs.contains(&Need::Lint) {
        changed |= CARGO_DENY.ensure(workspace)?;
    }
    shared::keep(workspace, changed);
    if changed {
        eprintln!("set-up done in {}", progress::elapsed(started.elapsed()));
    }
    Ok(())
}

/// Ends at once where the command cannot work without root.
///
/// # Errors
/// Not root.
pub(crate) fn require_root(command: &str) -> Result<()> {
    if apt::is_root() {
        return Ok(());
    }
    bail!(
        "{command} makes network namespaces and loads eBPF programs, which only root may. Run:\n  \
         sudo --preserve-env=PATH,HOME,RUSTUP_HOME,CARGO_HOME {command}"
    )
}
