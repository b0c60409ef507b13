//! Removes a run's leftover processes, pins, namespaces and files. Idempotent.

use std::{
    collections::BTreeSet,
    fs,
    io::Write,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::Context;
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{RunId, cgroups};

/// Parent directory of the labs' state directories. It is on a tmpfs, so a reboot clears it along with the namespaces.
pub const STATE: &str = "/run/announcer-lab";
/// Prefix of the labs' pin directories.
pub const PINS: &str = "/sys/fs/bpf/announcer-lab-";
const NETNS: &str = "/run/netns";
const KEEP: &str = "keep";
const PIDS: &str = "pids";

/// Creates the run's directory as a tmpfs, so that etcd does not wait for a disk. Idempotent.
///
/// The host's `/run` is usually a tmpfs too, but systemd limits it to a tenth of the memory, and forbids executing files.
pub fn create_directory(run: RunId) -> anyhow::Result<PathBuf> {
    let directory = run.directory();
    fs::create_dir_all(&directory).with_context(|| format!("creating {}", directory.display()))?;
    if fs::metadata(&directory)?.dev() == fs::metadata(STATE)?.dev() {
        mount(Some("tmpfs"), &directory, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))
            .with_context(|| format!("mounting a tmpfs at {}", directory.display()))?;
    }
    Ok(directory)
}

/// Records the PID of a lab process, so that the cleanup can kill the process even after its parent has exited.
pub fn record_process(run: RunId, pid: u32) -> std::io::Result<()> {
    let mut file = fs::File::options().create(true).append(true).open(run.directory().join(PIDS))?;
    writeln!(file, "{pid} {}", start_time(pid).unwrap_or(0))
}

/// Marks the lab to be kept until `announcer-tests demo --clean` removes it.
pub fn keep(run: RunId) -> std::io::Result<()> {
    fs::write(run.directory().join(KEEP), "")
}

#[must_use]
pub fn is_kept(run: &RunId) -> bool {
    run.directory().join(KEEP).exists()
}

/// Returns all runs that have resources on this machine.
#[must_use]
pub fn runs() -> BTreeSet<RunId> {
    let mut runs = BTreeSet::new();
    runs.extend(names(Path::new(NETNS)).iter().filter_map(|n| RunId::of_namespace(n)));
    runs.extend(names(Path::new(STATE)).iter().filter_map(|n| n.parse::<RunId>().ok()));
    let pins = Path::new(PINS);
    if let (Some(parent), Some(prefix)) = (pins.parent(), pins.file_name().and_then(|p| p.to_str())) {
        runs.extend(names(parent).iter().filter_map(|n| n.strip_prefix(prefix)?.parse::<RunId>().ok()));
    }
    runs
}

/// Removes the labs whose owning process has exited, unless they are marked as kept.
pub fn remove_stale() {
    for run in runs() {
        if !owner_lives(run) && !is_kept(&run) {
            remove(&run);
        }
    }
}

/// Removes all resources of the run.
pub fn remove(run: &RunId) {
    let namespaces = namespaces(*run);
    if namespaces.is_empty() && !run.directory().exists() && !run.bpffs().exists() {
        return;
    }
    end_processes(|| processes(*run, &namespaces));
    cgroups::remove(*run);
    // Removing a BPF link's pin detaches its program.
    remove_tree(&run.bpffs());
    for path in &namespaces {
        let _ = umount2(path, MntFlags::MNT_DETACH);
        let _ = fs::remove_file(path);
    }
    // This also unmounts the file systems that a killed case has left below the directory.
    let _ = umount2(&run.directory(), MntFlags::MNT_DETACH);
    remove_tree(&run.directory());
    // Succeeds only if this was the last lab.
    let _ = fs::remove_dir(STATE);
}

/// Lists the run's remaining resources.
#[must_use]
pub fn leftovers(run: RunId) -> Vec<String> {
    let namespaces = namespaces(run);
    let mut left: Vec<String> = namespaces.iter().map(|p| p.display().to_string()).collect();
    left.extend(processes(run, &namespaces).iter().map(|(pid, _)| format!("process {pid}")));
    let directories = [run.bpffs(), run.directory()].into_iter().filter(|p| p.exists()).chain(cgroups::groups(run));
    left.extend(directories.map(|p| p.display().to_string()));
    left
}

fn owner_lives(run: RunId) -> bool {
    // The PID may have been reused by another program.
    fs::read_to_string(format!("/proc/{}/comm", run.owner()))
        .is_ok_and(|comm| matches!(comm.trim_end(), "announcer-tests" | "announcer-demo"))
}

fn namespaces(run: RunId) -> Vec<PathBuf> {
    let prefix = run.namespace("");
    let dir = Path::new(NETNS);
    names(dir).iter().filter(|n| n.starts_with(&prefix)).map(|n| dir.join(n)).collect()
}

/// Kills all processes of the named node, both in its network namespace and in its containers.
pub fn end_node(run: RunId, name: &str) {
    let namespace = Path::new(NETNS).join(run.namespace(name));
    end_processes(|| members(run, name, std::slice::from_ref(&namespace)));
}

/// Returns the PID and start time of each running process that belongs to the test run.
///
/// A process belongs to the run if it is in one of the run's namespaces or cgroups, or if its PID was recorded for the
/// run.
fn processes(run: RunId, namespaces: &[PathBuf]) -> BTreeSet<(u32, u64)> {
    let mut found = members(run, "", namespaces);
    for line in fs::read_to_string(run.directory().join(PIDS)).unwrap_or_default().lines() {
        let mut words = line.split(' ').filter_map(|w| w.parse::<u64>().ok());
        if let (Some(pid), Some(start)) = (words.next().and_then(|p| u32::try_from(p).ok()), words.next())
            && start_time(pid) == Some(start)
        {
            found.insert((pid, start));
        }
    }
    found
}

/// Returns the PID and start time of each process that is in one of `namespaces` or in the test run's cgroup named
/// `part`.
fn members(run: RunId, part: &str, namespaces: &[PathBuf]) -> BTreeSet<(u32, u64)> {
    let inodes: BTreeSet<u64> = namespaces.iter().filter_map(|p| Some(fs::metadata(p).ok()?.ino())).collect();
    let inside = |pid: &u32| fs::metadata(format!("/proc/{pid}/ns/net")).is_ok_and(|m| inodes.contains(&m.ino()));
    let all = names(Path::new("/proc")).into_iter().filter_map(|n| n.parse::<u32>().ok());
    let found = all.filter(inside).chain(cgroups::processes(run, part)).filter(|pid| *pid != std::process::id());
    found.filter_map(|pid| Some((pid, start_time(pid)?))).collect()
}

fn end_processes(find: impl Fn() -> BTreeSet<(u32, u64)>) {
    let deadline = Instant::now() + Duration::from_secs(5);
    loop {
        let left = find();
        if left.is_empty() || Instant::now() > deadline {
            return;
        }
        for pid in left.into_iter().filter_map(|(pid, _)| i32::try_from(pid).ok()).map(Pid::from_raw) {
            let _ = kill(pid, Signal::SIGKILL);
            // Reap the process if it is our child.
            let _ = nix::sys::wait::waitpid(pid, Some(nix::sys::wait::WaitPidFlag::WNOHANG));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns a process's start time in clock ticks since boot, or `None` if it does not exist or is a zombie.
fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The parenthesized command name may contain spaces and parentheses.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    if matches!(fields.next()?, "Z" | "X") {
        return None;
    }
    fields.nth(18)?.parse().ok()
}

fn names(dir: &Path) -> Vec<String> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|e| e.file_name().into_string().ok()).collect()
}

/// Removes a directory recursively, even on a BPF file system.
pub(super) fn remove_tree(path: &Path) {
    if path.is_dir() && fs::remove_dir_all(path).is_err() {
        // On some kernels, `remove_dir_all` fails on bpffs. Remove the entries one by one.
        for name in names(path) {
            let entry = path.join(name);
            if entry.is_dir() {
                remove_tree(&entry);
            } else {
                let _ = fs::remove_file(&entry);
            }
        }
        let _ = fs::remove_dir(path);
    }
}
