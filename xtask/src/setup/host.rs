//! Checks that this machine can run a lab, so that a command does not fail only after its build.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, bail, ensure};

use super::apt::Apt;
use crate::root;
use crate::workspace::{Profile, Workspace};

/// The oldest kernel of Debian or Ubuntu that can load the datapath.
const MIN_KERNEL: (u32, u32) = (6, 1);
/// The kernel's type information, without which the verifier rejects the datapath.
const KERNEL_BTF: &str = "/sys/kernel/btf/vmlinux";
/// The capabilities that a lab needs, and their numbers in linux/capability.h.
const CAPABILITIES: [(&str, u32); 3] = [("CAP_NET_ADMIN", 12), ("CAP_NET_RAW", 13), ("CAP_SYS_ADMIN", 21)];
/// What every lab does first. This runs in new mount and network namespaces, so it changes nothing on the host.
const LAB_PROBE: &str = "mount -t bpf bpf /sys/fs/bpf && echo 1 > /proc/sys/net/ipv4/ip_forward";
/// The disk space that the tools and the demo's build need, in GB.
const FIRST_BUILD_GB: u64 = 5;
/// The image of the project's workflows.
const CONTAINER_IMAGE: &str = concat!("docker.io/library/rust:", env!("CARGO_PKG_RUST_VERSION"), ".0-bookworm");

/// Checks that the operating system is Linux.
///
/// # Errors
/// Fails with a container command on any other system.
pub(super) fn require_linux() -> Result<()> {
    ensure!(cfg!(target_os = "linux"), "this command requires Linux. {}", container_remedy());
    Ok(())
}

/// Checks that root can create network namespaces and use BPF. Prompts for the sudo password if one is needed.
///
/// # Errors
/// Fails if the kernel is unsuitable, the user cannot use sudo, or root is confined by a container.
pub(super) fn require_lab_privileges() -> Result<()> {
    require_kernel()?;
    root::authenticate("install missing packages with apt, and to run the lab (network namespaces and eBPF)")?;
    let Some(obstacle) = confinement()? else { return Ok(()) };
    bail!(
        "root cannot create a lab here: {obstacle}\nThis is usual in an unprivileged container. Run the command on \
         the container's host. {}",
        container_remedy()
    )
}

/// Checks that the disk has room for the first build. Does nothing if the agent has been built, or df(1) fails.
///
/// # Errors
/// Fails if the target directory's file system is too full.
pub(super) fn require_disk_space(workspace: &Workspace) -> Result<()> {
    if workspace.binary(Profile::Debug, "announcer").exists() {
        return Ok(());
    }
    let directory = workspace.binary(Profile::Debug, "");
    let output = Command::new("df").args(["--output=avail", "--block-size=1GB"]).arg(&directory).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    let Some(free) = text.lines().last().and_then(|line| line.trim().parse::<u64>().ok()) else { return Ok(()) };
    ensure!(
        free >= FIRST_BUILD_GB,
        "the first build needs {FIRST_BUILD_GB} GB, but {} has only {free} GB free; free some space, or set \
         CARGO_TARGET_DIR to a directory on another disk",
        directory.display()
    );
    Ok(())
}

fn require_kernel() -> Result<()> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").context("cannot read the kernel's release")?;
    let release = release.trim();
    let (major, minor) = MIN_KERNEL;
    // Other distributions, such as RHEL, backport BPF features to kernels with an older version number.
    if Apt::is_installed() && kernel_version(release).is_some_and(|version| version < MIN_KERNEL) {
        bail!("the lab requires Linux {major}.{minor} or later, but this is {release}; boot a newer kernel");
    }
    ensure!(
        Path::new(KERNEL_BTF).exists(),
        "the lab requires a kernel with BTF, but {KERNEL_BTF} does not exist on Linux {release}; boot a kernel that \
         was built with CONFIG_DEBUG_INFO_BTF, such as Debian's"
    );
    Ok(())
}

/// Returns what prevents root from creating a lab, or `None` if nothing does.
fn confinement() -> Result<Option<String>> {
    let status = fs::read_to_string("/proc/self/status").context("cannot read /proc/self/status")?;
    let missing = missing_capabilities(&status);
    if !missing.is_empty() {
        return Ok(Some(format!("it lacks {}", missing.join(", "))));
    }
    let mut probe = Command::new("unshare");
    probe.args(["--mount", "--net", "sh", "-c", LAB_PROBE]);
    let output = root::command(probe)?.output().context("cannot start unshare; install the package util-linux")?;
    Ok((!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

/// Returns those of [`CAPABILITIES`] that are not in the bounding set, which limits sudo too. `status` is the content
/// of /proc/self/status.
fn missing_capabilities(status: &str) -> Vec<&'static str> {
    let bounding_set = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    let bounding_set = bounding_set.and_then(|set| u64::from_str_radix(set.trim(), 16).ok()).unwrap_or(u64::MAX);
    CAPABILITIES.into_iter().filter(|(_, bit)| bounding_set & (1 << bit) == 0).map(|(name, _)| name).collect()
}

fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|character: char| !character.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Returns the advice to repeat the current command in a Debian container. The checkout is mounted read-only, so that
/// the container leaves no files of root in it.
pub(super) fn container_remedy() -> String {
    let sudo = if cfg!(target_os = "linux") && !root::is_root() { "sudo " } else { "" };
    // The demo's options leave a lab or a file behind, which a temporary container cannot do.
    let is_demo = env::args().nth(1).is_some_and(|command| command == "demo");
    let arguments = env::args().skip(1).take(if is_demo { 1 } else { usize::MAX });
    let arguments: Vec<String> = arguments.map(|argument| shell_word(&argument)).collect();
    format!(
        "To use a privileged container, run this in the checkout, with podman or docker:\n  {sudo}podman run --rm -it \
         --privileged --init --cgroupns=host -v \"$PWD:/src:ro\" -v announcer-target:/target -w /src \
         -e CARGO_TARGET_DIR=/target {CONTAINER_IMAGE} cargo xtask {}",
        arguments.join(" ")
    )
}

fn shell_word(argument: &str) -> String {
    let is_plain = argument.chars().all(|character| character.is_ascii_alphanumeric() || "-_.,=/".contains(character));
    if is_plain { argument.to_owned() } else { format!("'{}'", argument.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    #[rstest]
    #[case::host("CapBnd:\t000001ffffffffff\n", &[])]
    #[case::default_of_docker("CapEff:\t0\nCapBnd:\t00000000a80425fb\n", &["CAP_NET_ADMIN", "CAP_SYS_ADMIN"])]
    fn bounding_set_determines_missing_capabilities(#[case] status: &str, #[case] expected: &[&str]) {
        assert_eq!(missing_capabilities(status), expected);
    }

    #[rstest]
    #[case::debian_12("6.1.0-37-amd64", (6, 1))]
    #[case::debian_13("6.12.43+deb13-amd64", (6, 12))]
    #[case::release_candidate("7.0-rc3", (7, 0))]
    fn parses_kernel_version(#[case] release: &str, #[case] expected: (u32, u32)) {
        assert_eq!(kernel_version(release), Some(expected));
    }

    #[test]
    fn suggested_container_image_is_base_of_dockerfile() {
        let dockerfile = fs::read_to_string(Workspace::find().root().join("Dockerfile")).unwrap();
        assert!(dockerfile.contains(CONTAINER_IMAGE), "the Dockerfile does not use {CONTAINER_IMAGE}");
    }
}
