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
    description: "The API server is unreachable for the first 10 s after the agent starts, as when kube-proxy or Cilium is \
         not ready yet. Suite `kubelets` tests a delay of three minutes",
    flags: &[],
    set_up,
};

const LATE: Duration = Duration::from_secs(10);

/// The thread that makes the API server reachable again. Dropping this value joins the thread.
struct Opening(Option<JoinHandle<()>>);

impl Drop for Opening {
    fn drop(&mut self) {
        drop(self.0.take().map(JoinHandle::join));
    }
}

fn set_up(_: &Cluster, node: &Node) -> anyhow::Result<Box<dyn Any>> {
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
