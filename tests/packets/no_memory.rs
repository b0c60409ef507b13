//! Tests the datapath while the agent's pod is at its memory limit. Flow entries are allocated on demand and charged to
//! that pod, so their allocation fails.

use announcer_ebpf::abi::FlowEntry;
use anyhow::{Context, Result, ensure};

use super::{
    frames::Packet,
    rig::{Hook, Rig},
    rows::{flows::connect, select_endpoint::here},
    scene::{CLIENT_MAC, LINK, PORT, TCP, Table, V4, ago},
};
use crate::support::{
    lab::{Lab, Shape, cgroups},
    runner::Scope,
};

const AMPLE: u64 = 1 << 30;
/// Number of connections to open. Their flow entries need 4 MiB, far more than the kernel preallocates.
const CONNECTIONS: u16 = 30_000;

/// Checks that packets are still forwarded in both directions if the kernel cannot allocate a connection's flow entry,
/// and that the connection gets an entry once memory is available.
///
/// # Errors
/// Fails if a connection is not served or gets no entry, or if the test caused no allocation failure.
pub fn play(scope: &mut Scope) -> Result<()> {
    // Debian enables transparent huge pages. khugepaged would move the charge for this process's heap out of the cgroup,
    // and so make room below the limit.
    nix::sys::prctl::set_thp_disable(true)?;
    // Dropping the lab removes the cgroup, even if the case fails.
    let _lab = Lab::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let mut rig = cgroups::with_memory_limit(scope.run, "pod", AMPLE, || Rig::load_sized(LINK, 1 << 16))?;
    rig.set_up()?;
    here(&mut rig)?;
    cgroups::limit_memory(scope.run, "pod", None)?;
    (1..=CONNECTIONS).try_for_each(|port| connect(&rig, port))?;

    let key = V4.flow_key(CONNECTIONS, TCP);
    ensure!(rig.flow(Table::Full, key)?.is_none(), "expected a flow entry allocation to fail, but none did");
    let waiting = rig.flow(Table::Half, key)?.context("the last connection has no half-open entry")?;
    ensure!(waiting.state.awaits_insert(), "state {:x?}", waiting.state);
    let reply = Packet::tcp(V4.pod(0), (CLIENT_MAC, V4.client, CONNECTIONS));
    ensure!(
        rig.run(Hook::Egress, &reply.bytes())?.frame == reply.source(V4.vip, PORT).bytes(),
        "the reply was not translated"
    );

    cgroups::limit_memory(scope.run, "pod", Some(AMPLE))?;
    // The first attempt only makes the kernel refill its allocation cache.
    for _ in 0..3 {
        if rig.flow(Table::Full, key)?.is_some() {
            return Ok(());
        }
        rig.set_flow(Table::Half, key, FlowEntry { seen: ago(2_000)?, ..waiting })?;
        rig.run(Hook::Xdp, &Packet::tcp(V4.via_leader(), V4.to()).from_port(CONNECTIONS).bytes())?;
    }
    anyhow::bail!("the flow got no entry although memory is available")
}
