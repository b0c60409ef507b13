//! Tests of an agent that loses the index journal, the file that records what each BPF map index refers to.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use super::*;

fn restart_without_journal(agent: &mut Agent) {
    agent.journal = MemoryJournal::default();
    agent.restart();
}

#[test]
fn interface_flags_are_preserved_when_agent_restarts_without_journal_file() {
    for mode in [AttachMode::Native, AttachMode::Generic, AttachMode::Tcx] {
        let mut agent = Agent::new();
        agent.map_sync.set_attached("eth0", mode).unwrap();
        let before = agent.fake.0.borrow().links.clone();
        restart_without_journal(&mut agent);
        let MapSync { links, store, journal, .. } = &mut agent.map_sync;
        links.slot("eth0", LinkEntry { flags: 0, ..before[&0] }, store, journal).unwrap();
        assert_eq!(agent.fake.0.borrow().links, before, "{mode:?}");
        assert_eq!(agent.map_sync.attached()["eth0"].is_xdp(), mode.is_xdp(), "{mode:?}");
    }
}

#[test]
fn endpoint_and_node_entries_are_preserved_when_journal_file_is_lost() {
    let mut agent = Agent::new();
    // A first pod that is gone leaves indices that a new allocation would not reproduce.
    agent.apply(&plan(&[Pods(79, 1, 1)]));
    let mut plan = plan(&[Pods(80, 1, 2), Pods(80, 3, 1), Pods(80, 4, 1)]);
    // n3 and n4 are behind n2, which is also their router.
    let router = plan.nodes["n2"].links["eth0"].mac;
    for node in ["n3", "n4"] {
        let reach = plan.nodes.get_mut(node).unwrap().links.get_mut("eth0").unwrap();
        (reach.mac, reach.remote) = (router, true);
    }
    agent.settle(&plan);
    let entries = |agent: &Agent| (agent.fake.0.borrow().endpoints.clone(), agent.fake.0.borrow().nodes.clone());
    let before = entries(&agent);
    restart_without_journal(&mut agent);
    agent.settle(&plan);
    assert_eq!(entries(&agent), before);
}

/// A journal on a file system that can be full.
#[derive(Debug, Clone, Default)]
struct JournalOnDisk {
    contents: MemoryJournal,
    is_full: Arc<AtomicBool>,
}

impl JournalStorage for JournalOnDisk {
    fn boot_id(&self) -> String {
        self.contents.boot_id()
    }

    fn read(&self) -> Vec<u8> {
        self.contents.read()
    }

    fn replace(&mut self, lines: &[u8]) {
        self.contents.replace(if self.is_full.load(Ordering::Relaxed) { &[] } else { lines });
    }

    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        if self.is_full.load(Ordering::Relaxed) || self.read().is_empty() {
            self.contents.replace(&[]);
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.contents.append(lines)
    }
}

#[test]
fn full_disk_stops_no_map_update_and_journal_returns_afterwards() {
    let mut agent = Agent::new();
    let disk = JournalOnDisk { contents: agent.journal.clone(), ..JournalOnDisk::default() };
    agent.map_sync = MapSync::open(agent.fake.clone(), disk.clone()).unwrap();
    agent.map_sync.links.adopt_pinned("eth0", 7);
    agent.settle(&plan(&[Pods(80, 1, 1)]));

    disk.is_full.store(true, Ordering::Relaxed);
    agent.settle(&plan(&[Pods(80, 1, 1), Pods(80, 2, 1)]));
    assert_eq!(agent.rows(agent.entry(80).newest).into_keys().collect::<Vec<_>>(), ["n1", "n2"]);

    disk.is_full.store(false, Ordering::Relaxed);
    let last = plan(&[Pods(80, 1, 1), Pods(80, 2, 1), Pods(80, 3, 1)]);
    agent.settle(&last);
    // Without a complete journal, the restarted agent would not recognize the tables, and would write a new one.
    let before = agent.entry(80);
    agent.restart();
    agent.settle(&last);
    assert_eq!(agent.entry(80), before);
}
