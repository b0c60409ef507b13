//! Tests an agent whose run directory is on a full file system.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    path::PathBuf,
    time::Duration,
};

use announcer::datapath::INDEX_JOURNAL;
use anyhow::{Context, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::support::{
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::{wait_for, wait_until},
};

const TIMEOUT: Duration = Duration::from_secs(20);
/// Name of the snapshot file in the run directory.
const SNAPSHOT: &str = "cluster";

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "agent_starts_and_updates_maps_with_full_run_directory", full).group("agents").limit(150),
    ]
}

/// A small tmpfs in place of a run directory. Dropping this value unmounts it, and leaves the directory empty.
struct Disk(PathBuf);

impl Disk {
    fn mount(directory: PathBuf) -> anyhow::Result<Self> {
        fs::remove_dir_all(&directory)?;
        fs::create_dir(&directory)?;
        mount(Some("tmpfs"), &directory, Some("tmpfs"), MsFlags::empty(), Some("size=1m"))
            .context("mounting a tmpfs")?;
        Ok(Self(directory))
    }

    fn fill(&self) -> anyhow::Result<()> {
        let written = io::copy(&mut io::repeat(0), &mut File::create(self.0.join("filler"))?);
        ensure!(written.as_ref().is_err_and(|error| error.kind() == ErrorKind::StorageFull), "filling: {written:?}");
        Ok(())
    }

    fn free(&self) -> io::Result<()> {
        fs::remove_file(self.0.join("filler"))
    }

    fn read(&self, name: &str) -> Option<Vec<u8>> {
        fs::read(self.0.join(name)).ok()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

/// Sets the Service's pods, and waits until new connections reach exactly those.
fn scale(served: &Served, pods: &[usize]) -> anyhow::Result<()> {
    served.cluster.set_pods("web", pods)?;
    let names: Vec<&str> = pods.iter().map(|at| served.cluster.pods[*at].name.as_str()).collect();
    served.wait_pods(&names)
}

fn full(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let added = served.cluster.add_pods(&[1])?[0];
    served.cluster.agent("n1")?.kill();
    let disk = Disk::mount(served.cluster.lab.run_dir(served.cluster.lab.node(1)))?;
    let result = use_full_disk(served, &disk, added);

    // The other cases of the group need the agent, even if this one has failed.
    served.cluster.agent("n1")?.kill();
    drop(disk);
    served.cluster.start_agent(1, &[])?;
    served.cluster.wait_agents()?;
    scale(served, &[0, 1, 2])?;
    served.cluster.pods.remove(added).stop()?;
    result
}

/// `added` is a second pod on n1, which gets connections only if that node updates its maps.
fn use_full_disk(served: &mut Served, disk: &Disk, added: usize) -> anyhow::Result<()> {
    disk.fill()?;
    served.cluster.start_agent(1, &[])?;
    served.cluster.wait_agents()?;
    scale(served, &[0, 1, 2, added])?;

    disk.free()?;
    scale(served, &[0, 1, added])?;
    wait_for("the journal is written again", TIMEOUT, || Ok(disk.read(INDEX_JOURNAL).is_some()))?;
    let snapshot = wait_until("the snapshot is written again", TIMEOUT, || Ok(disk.read(SNAPSHOT)))?;

    disk.fill()?;
    scale(served, &[0, 2])?;
    wait_for("no outdated snapshot is left", TIMEOUT, || Ok(disk.read(SNAPSHOT).is_none_or(|now| now != snapshot)))
}
