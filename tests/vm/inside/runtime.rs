//! Starts announcer as a container runtime would: with a private read-only root, only the listed mounts and
//! capabilities, and `no_new_privs`. PID namespaces and seccomp are not simulated.

use std::{
    fs::{self, File},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail, ensure};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    unistd::{chdir, chroot},
};
use rustix::thread::{
    CapabilitySet, CapabilitySets, remove_capability_from_bounding_set, set_capabilities, set_no_new_privs,
};

use crate::vm::container::{Container, PROFILE};

const ROOT: &str = "/run/container";
const BINARY: &str = "usr/local/bin/announcer";
const NONE: Option<&str> = None;
/// The mount flags that container runtimes use for system file systems.
const SYSTEM_MOUNT_FLAGS: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV).union(MsFlags::MS_NOEXEC);

/// Builds the command that starts the container.
pub(super) fn command(container: &Container) -> anyhow::Result<Command> {
    let file = Path::new("/run/container.json");
    fs::write(file, serde_json::to_vec(container)?)?;
    if let Some(profile) = &container.profile {
        load_profile(profile).context("loading the AppArmor profile")?;
    }
    let mut command = Command::new("/proc/self/exe");
    command.arg("contained").arg(file);
    Ok(command)
}

/// Sets up the container in this process and executes announcer.
///
/// # Errors
/// Fails if the container cannot be set up or announcer cannot be executed.
pub(super) fn run(file: &Path) -> anyhow::Result<()> {
    let container: Container = serde_json::from_slice(&fs::read(file)?)?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_PRIVATE | MsFlags::MS_REC, NONE)?;
    fill(Path::new(ROOT), &container)?;
    // `pivot_root` does not work on an initramfs root.
    chdir(ROOT)?;
    mount(Some("."), "/", NONE, MsFlags::MS_MOVE, NONE).context("moving the root")?;
    chroot(".")?;
    chdir("/")?;
    if container.profile.is_some() {
        fs::write("/proc/self/attr/apparmor/exec", format!("exec {PROFILE}")).context("entering the profile")?;
    }
    restrict(&container.capabilities)?;
    let mut command = Command::new(Path::new("/").join(BINARY));
    command.args(&container.arguments).env_clear().envs(container.environment);
    bail!("cannot run announcer: {}", command.exec())
}

/// Loads an AppArmor profile, replacing any with the same name.
fn load_profile(text: &str) -> anyhow::Result<()> {
    let file = "/run/container.profile";
    fs::write(file, text)?;
    let output = Command::new("apparmor_parser").args(["--replace", "--skip-cache", file]).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Populates `root` with the image's files and all mounts.
fn fill(root: &Path, container: &Container) -> anyhow::Result<()> {
    fs::create_dir_all(root)?;
    mount(Some("tmpfs"), root, Some("tmpfs"), MsFlags::empty(), NONE)?;
    for directory in ["proc", "sys", "dev", "etc", "usr/local/bin"] {
        fs::create_dir_all(root.join(directory))?;
    }
    fs::write(root.join("etc/hosts"), "127.0.0.1 localhost\n")?;
    fs::write(root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
    bind(Path::new("/init"), &root.join(BINARY), true)?;
    mount(Some("proc"), &root.join("proc"), Some("proc"), SYSTEM_MOUNT_FLAGS, NONE)?;
    bind(&root.join("proc/sys"), &root.join("proc/sys"), true)?;
    mount(Some("sysfs"), &root.join("sys"), Some("sysfs"), SYSTEM_MOUNT_FLAGS | MsFlags::MS_RDONLY, NONE)?;
    for device in ["null", "zero", "full", "random", "urandom"] {
        bind(&Path::new("/dev").join(device), &root.join("dev").join(device), false)?;
    }
    for one in &container.mounts {
        if one.is_made {
            fs::create_dir_all(&one.source)?;
        }
        let target: PathBuf = one.target.components().skip(1).collect();
        bind(&one.source, &root.join(target), one.read_only).with_context(|| format!("{one:?}"))?;
    }
    read_only(root)
}

/// Bind-mounts a file or directory.
fn bind(source: &Path, target: &Path, is_read_only: bool) -> anyhow::Result<()> {
    match (target.exists(), source.is_dir()) {
        (true, _) => {}
        (false, true) => fs::create_dir_all(target)?,
        (false, false) => drop(File::create(target)?),
    }
    mount(Some(source), target, NONE, MsFlags::MS_BIND, NONE)
        .with_context(|| format!("mounting {} at {}", source.display(), target.display()))?;
    if is_read_only { read_only(target) } else { Ok(()) }
}

pub(super) fn read_only(mounted: &Path) -> anyhow::Result<()> {
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    mount(NONE, mounted, NONE, flags, NONE).with_context(|| format!("making {} read-only", mounted.display()))
}

/// Drops all capabilities except `names` from this process and its bounding set.
fn restrict(names: &[String]) -> anyhow::Result<()> {
    let mut kept = CapabilitySet::empty();
    for name in names {
        kept |= CapabilitySet::from_name(name).with_context(|| format!("unknown capability {name}"))?;
    }
    for (_, other) in CapabilitySet::all().iter_names().filter(|(_, one)| !kept.contains(*one)) {
        remove_capability_from_bounding_set(other)?;
    }
    set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() })?;
    Ok(set_no_new_privs(true)?)
}
