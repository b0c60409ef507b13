//! A Service whose only pod fails its readiness probe, but keeps working.

use std::{
    io::ErrorKind,
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use announcer_core::state::Family;
use anyhow::ensure;
use serde_json::json;

use super::{FETCH_TIMEOUT, WITHIN};
use crate::support::{
    bgp::{Daemon, Routed},
    kube::{
        Kind,
        objects::{self, NAMESPACE, State},
    },
    lab::traffic::Held,
    runner::Scope,
    wait::wait_for,
};

pub(super) fn only_pod(scope: &mut Scope) -> anyhow::Result<()> {
    let mut routed = Routed::new(scope.run, |cluster, far| Daemon::Bird.start(cluster, far, false), json!({}), &[])?;
    routed.cluster.add_pods(&[2])?;
    let vips = routed.serve_both()?;
    let (api, client) = (routed.cluster.api(), &routed.far.client);
    let local = json!({"spec": {"externalTrafficPolicy": "Local"}});
    api.merge(Kind::Service, (Some(NAMESPACE), "both"), local, false)?;
    for vip in vips {
        let to = SocketAddr::new(vip, 80);
        routed.wait_next_hops(vip, &[2])?;
        routed.wait_answer(vip)?;
        let held = Held::open(client, to, 20, Duration::from_millis(100))?;
        api.apply(&objects::slice_of("both", &[(&routed.cluster.pods[0], State::Unready)], Family::of(vip)))?;
        wait_for("new connections are refused", WITHIN, || {
            let result = client.run(|| TcpStream::connect_timeout(&to, FETCH_TIMEOUT));
            Ok(result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
        })?;
        for _ in 0..10 {
            held.wait_progress(WITHIN)?;
        }
        routed.wait_next_hops(vip, &[2])?;
        let held = held.finish()?;
        ensure!(held.broken_but_for(&[]).is_empty(), "connections broke: {held:?}");
    }
    Ok(())
}
