//! Tests with complete checksums, as on a physical network. By default, a veth neither computes nor verifies them.

use anyhow::ensure;

use super::shared_cluster::{REPLY_TIMEOUT, Served};
use crate::{
    lab::{
        Namespace,
        traffic::{download, udp_request, upload},
        wire,
    },
    runner::{Case, Scope, Suite},
};

const BYTES: u64 = 50_000_000;

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "transfers_succeed_without_client_checksum_offload", complete)
            .group("serving")
            .limit(120),
    ]
}

fn complete(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let lab = &served.cluster.lab;
    let client = lab.client();
    let machines: Vec<&Namespace> = served.cluster.pods.iter().map(|pod| &pod.namespace).chain([client]).collect();
    let errors = || machines.iter().map(|machine| wire::checksum_errors(machine)).sum::<anyhow::Result<u64>>();
    client.text("ethtool -K eth0 tx off")?;
    let before = errors()?;
    for (at, pod) in served.cluster.pods.iter().enumerate() {
        served.cluster.set_pods("web", &[at])?;
        served.wait_pods(&[&pod.name])?;
        for transfer in [upload(client, served.http(), BYTES)?, download(client, served.http(), BYTES)?] {
            ensure!(transfer.sent == transfer.received, "with {}: {transfer:?}", pod.name);
        }
        let (_, back) = udp_request(client, served.dns(), &[7; 1_200], REPLY_TIMEOUT)?;
        ensure!(back == [7; 1_200], "a datagram came back changed");
    }
    ensure!(errors()? == before, "{} packets had wrong checksums", errors()? - before);
    client.text("ethtool -K eth0 tx on")?;
    served.cluster.set_pods("web", &[0, 1, 2])?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])
}
