use std::{
    any::Any,
    thread::{JoinHandle, sleep, spawn},
    time::Duration,
};

use super::Environment;
use crate::{
    cluster::Cluster,
    lab::{API_SERVER, Namespace, Node},
};

pub(super) const ENVIRONMENT: Environment = Environment {
    name: "late API server",
    like: "A node reaches the API server only 10 s after its agent has started, as where kube-proxy or Cilium has yet to make the way \
           (suite `kubelets` has one that comes after three minutes)",
    flags: &[],
    furnish,
};

const LATE: Duration = Duration::from_secs(10);

/// Opens the way in time, and is waited for.
struct Opening(Option<JoinHandle<()>>);

impl Drop for Opening {
    fn drop(&mut self) {
        drop(self.0.take().map(JoinHandle::join));
    }
}

fn furnish(_: &Cluster, node: &Node) -> anyhow::Result<Box<dyn Any>> {
    for line in [
        "nft add table ip late",
        "nft add chain ip late out { type filter hook output priority filter ; }",
        &format!("nft add rule ip late out ip daddr {API_SERVER} drop"),
    ] {
        node.namespace.text(line)?;
    }
    let open = |namespace: Namespace| {
        sleep(LATE);
        // The node may be off again.
        let _ = namespace.text("nft delete table ip late");
    };
    let namespace = node.namespace.clone();
    Ok(Box::new(Opening(Some(spawn(move || open(namespace))))))
}
