//! cgroups for the containers that run in a lab.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context;

use super::RunId;

/// The cgroup v2 controllers that the kubelet requires, if the kernel has them (`getSupportedUnifiedControllers` in
/// pkg/kubelet/cm/cgroup_v2_manager_linux.go).
const KUBELET_CONTROLLERS: [&str; 5] = ["cpu", "cpuset", "hugetlb", "memory", "pids"];

/// Creates a cgroup named `part` for a test run in every cgroup hierarchy. Returns the cgroup's path relative to the
/// root of a hierarchy.
///
/// The test run's parent cgroup gets the maximum CPU weight. Otherwise, a single host process would get as much CPU
/// time as all pods together, and the pods would be starved when many of them start at once.
pub fn create(run: RunId, part: &str) -> std::io::Result<String> {
    let path = format!("{}/{part}", name(run));
    for root in hierarchies() {
        fs::create_dir_all(root.join(&path))?;
        delegate_controllers(&root, run)?;
        // The file names for cgroup v2 and v1. They exist only if the hierarchy has the CPU controller.
        for (file, most) in [("cpu.weight", "10000"), ("cpu.shares", "262144")] {
            let file = root.join(name(run)).join(file);
            if file.is_file() {
                fs::write(file, most)?;
            }
        }
    }
    Ok(format!("/{path}"))
}

/// Makes the kubelet's controllers available in the children of a test run's cgroup, if `root` is a cgroup v2 hierarchy.
///
/// A cgroup has only the controllers that all its ancestors delegate, and systemd delegates only those that it uses.
fn delegate_controllers(root: &Path, run: RunId) -> std::io::Result<()> {
    let available = fs::read_to_string(root.join("cgroup.controllers")).unwrap_or_default();
    let available: Vec<&str> = available.split_whitespace().collect();
    // On a host with cgroup v1, the kubelet does not use the additional v2 hierarchy.
    if !available.contains(&"memory") {
        return Ok(());
    }
    for controller in KUBELET_CONTROLLERS.into_iter().filter(|controller| available.contains(controller)) {
        for group in [root.to_owned(), root.join(name(run))] {
            fs::write(group.join("cgroup.subtree_control"), format!("+{controller}"))?;
        }
    }
    Ok(())
}

/// Runs the closure `start` in a new cgroup that has a memory limit of `bytes`. The limit applies to the processes that
/// the closure spawns, as a pod's limit applies to its containers.
pub fn with_memory_limit<T>(
    run: RunId,
    part: &str,
    bytes: u64,
    start: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let (root, is_v2) = memory_hierarchy()?;
    let (parent, own) = (root.join(name(run)), fs::read_to_string("/proc/self/cgroup")?);
    let controller = if is_v2 { "0::/" } else { ":memory:/" };
    let own =
        own.lines().find_map(|line| Some(line.split_once(controller)?.1)).context("this process is not in a cgroup")?;
    let group = parent.join(part);
    fs::create_dir_all(&group)?;
    if is_v2 {
        fs::write(parent.join("cgroup.subtree_control"), "+memory")?;
    }
    limit_memory(run, part, Some(bytes))?;
    // Child processes inherit their parent's cgroup.
    fs::write(group.join("cgroup.procs"), "0")?;
    let started = start();
    fs::write(root.join(own).join("cgroup.procs"), "0")?;
    started
}

/// Sets the memory limit, in bytes, of a cgroup created by [`with_memory_limit`]. `None` sets it to the current usage.
pub fn limit_memory(run: RunId, part: &str, bytes: Option<u64>) -> anyhow::Result<()> {
    let (root, is_v2) = memory_hierarchy()?;
    let files =
        if is_v2 { ["memory.current", "memory.max"] } else { ["memory.usage_in_bytes", "memory.limit_in_bytes"] };
    let [usage, limit] = files.map(|file| root.join(name(run)).join(part).join(file));
    let bytes = bytes.map_or_else(|| fs::read_to_string(usage), |bytes| Ok(bytes.to_string()))?;
    fs::write(&limit, bytes).with_context(|| limit.display().to_string())
}

/// Returns the hierarchy with the memory controller, and whether it is cgroup v2.
fn memory_hierarchy() -> anyhow::Result<(PathBuf, bool)> {
    let has_memory = |root: &PathBuf| {
        let controllers = fs::read_to_string(root.join("cgroup.subtree_control")).unwrap_or_default();
        controllers.contains("memory") || root.join("memory.limit_in_bytes").is_file()
    };
    let root = hierarchies().into_iter().find(has_memory).context("no cgroup hierarchy has the memory controller")?;
    let is_v2 = root.join("cgroup.subtree_control").is_file();
    Ok((root, is_v2))
}

/// Returns the PIDs in a test run's cgroup `part`, or in all of the run's cgroups if `part` is empty.
#[must_use]
pub fn processes(run: RunId, part: &str) -> Vec<u32> {
    let mut found = Vec::new();
    for group in groups(run) {
        for directory in with_children(&group.join(part)) {
            let text = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
            found.extend(text.lines().filter_map(|pid| pid.parse::<u32>().ok()));
        }
    }
    found.sort_unstable();
    found.dedup();
    found
}

/// Returns the memory usage of a process's cgroup, in bytes. The value includes kernel memory such as BPF maps, and
/// excludes the page cache.
///
/// The kubelet, in contrast, also counts the active page cache. This function excludes it because the tests run a debug
/// build of the agent, whose code alone can fill a 96 MiB limit when it is read from disk. For comparison, an optimized
/// build was measured at 1 MiB of active page cache.
pub fn memory(process: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{process}/cgroup");
    let text = fs::read_to_string(&path).with_context(|| path.clone())?;
    let groups = text.lines().filter_map(|line| line.splitn(3, ':').nth(2)?.strip_prefix('/'));
    // In some hierarchies the process is in the root cgroup, which accounts for the whole machine.
    let groups = groups.filter(|group| !group.is_empty());
    let mut directories = groups.flat_map(|group| hierarchies().into_iter().map(move |root| root.join(group)));
    // The file and field names for cgroup v2 and v1.
    let names = [("memory.current", "file "), ("memory.usage_in_bytes", "total_cache ")];
    let counted = directories.find_map(|group| {
        names.iter().find_map(|(usage, files)| {
            let usage: u64 = fs::read_to_string(group.join(usage)).ok()?.trim().parse().ok()?;
            let statistics = fs::read_to_string(group.join("memory.stat")).ok()?;
            let files: u64 = statistics.lines().find_map(|line| line.strip_prefix(files))?.parse().ok()?;
            Some(usage.saturating_sub(files))
        })
    });
    counted.with_context(|| format!("no cgroup of {path} has memory accounting"))
}

/// Removes a test run's cgroups. Their processes must have exited.
pub(super) fn remove(run: RunId) {
    for group in groups(run) {
        for directory in with_children(&group).iter().rev() {
            let _ = fs::remove_dir(directory);
        }
    }
}

/// Returns the paths of a test run's existing cgroups.
pub(super) fn groups(run: RunId) -> Vec<PathBuf> {
    hierarchies().iter().map(|root| root.join(name(run))).filter(|group| group.is_dir()).collect()
}

fn name(run: RunId) -> String {
    format!("announcer-lab-{run}")
}

/// Returns the cgroup mount points: one for v2, or one per controller for v1.
fn hierarchies() -> Vec<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let fields = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    fields.filter(|fields| fields.get(2).is_some_and(|kind| kind.starts_with("cgroup"))).map(|f| f[1].into()).collect()
}

/// Returns a cgroup and all its descendants, parents first.
fn with_children(group: &Path) -> Vec<PathBuf> {
    let mut found = vec![group.to_owned()];
    let mut at = 0;
    while at < found.len() {
        let entries = fs::read_dir(&found[at]).into_iter().flatten().flatten();
        let children: Vec<_> = entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
        found.extend(children);
        at += 1;
    }
    found
}
