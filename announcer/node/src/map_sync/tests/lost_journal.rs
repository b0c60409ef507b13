//! Tests of an agent that restarts without the index journal, the file that records what each BPF map index refers to.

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
