//! The API server is unreachable for a while after each boot.

use std::{
    thread::{JoinHandle, sleep, spawn},
    time::Duration,
};

use super::Guard;
use crate::support::{
    cluster::Cluster,
    lab::{API_SERVER, Namespace, Node},
};

const LATE: Duration = Duration::from_secs(10);

/// The thread that makes the API server reachable again. Dropping this value joins the thread.
struct Opening(Option<JoinHandle<()>>);

impl Drop for Opening {
    fn drop(&mut self) {
        drop(self.0.take().map(JoinHandle::join));
    }
}

pub(super) fn set_up(_: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    for line in [
        "nft add table ip late",
        "nft add chain ip late out { type filter hook output priority filter ; }",
        &format!("nft add rule ip late out ip daddr {API_SERVER} drop"),
    ] {
        node.namespace.text(line)?;
    }
    let open = |namespace: Namespace| {
        sleep(LATE);
        // The node may have been powered off again.
        let _ = namespace.text("nft delete table ip late");
    };
    let namespace = node.namespace.clone();
    Ok(Box::new(Opening(Some(spawn(move || open(namespace))))))
}
