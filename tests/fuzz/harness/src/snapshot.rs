//! The snapshot file: decodes it, restores the cluster state from it, and runs the driver.

use announcer_core::state::{
    StateEvent,
    snapshot::{FORMAT, Snapshot},
};
use announcer_node::driver::Input;

use crate::{Target, cluster};

pub const TARGET: Target = Target { name: "snapshot", run, seeds };

/// The input is the file without the version at its start, so that the corpus outlives a release.
fn run(input: &[u8]) -> bool {
    let _unchanged = Snapshot::from_bytes(input);
    let Some(snapshot) = Snapshot::from_bytes(&[&version(), input].concat()) else { return false };
    assert_eq!(Snapshot::from_bytes(&snapshot.to_bytes()).as_ref(), Some(&snapshot));
    let mut driver = cluster::starting();
    driver.handle(Input::State(snapshot.previous_run()), cluster::NOW);
    driver.handle(Input::State(StateEvent::Restored(Box::new(snapshot))), cluster::NOW);
    cluster::reconcile(&mut driver);
    !driver.forwarding().services.is_empty()
}

fn version() -> Vec<u8> {
    postcard::to_allocvec(FORMAT).expect("a string can be encoded")
}

fn seeds() -> Vec<Vec<u8>> {
    let file = Snapshot::of(cluster::synced().state()).expect("the initial sync has completed").to_bytes();
    vec![file.strip_prefix(&*version()).expect("the file starts with the version").to_vec()]
}
