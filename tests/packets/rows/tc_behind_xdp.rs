//! Tests that when XDP is attached, the tc ingress program handles only the packets that XDP left for it.

use announcer_ebpf::abi::{
    LINK_XDP,
    Outcome::{DeliveredNew, Passthrough},
    VIP_PASSTHROUGH,
};
use anyhow::{Result, ensure};
use aya::EbpfLoader;
use etherparse::ArpOperation;

use super::{
    super::{
        frames::{BROADCAST, Packet, arp},
        rig::{Hook, LINK_GLOBAL, Rig, Verdict},
        scene::{CLIENT, CLIENT_MAC, LINK, OTHER_VIP_INDEX, OWN, STRANGER_MAC, V4, V6, VIP},
    },
    liveness, ndp, select_endpoint,
};

/// Checks that the tc ingress program does not count or report frames that XDP has already handled, and that it
/// processes the frames that XDP left for it.
pub fn tc_does_not_repeat_xdp_work() -> Result<()> {
    let mut loader = EbpfLoader::new();
    loader.override_global(LINK_GLOBAL, &LINK, true);
    let mut rig = Rig::load_with(loader, &crate::packets::verifier::object()?)?;
    rig.set_up()?;
    rig.link(LINK_XDP)?;
    for lan in [&V4, &V6] {
        rig.lan = lan;
        select_endpoint::here(&mut rig)?;
        rig.vip(lan.other_vip, OTHER_VIP_INDEX + u32::from(lan.vip.is_ipv6()), true, VIP_PASSTHROUGH)?;
    }
    liveness::with_keys(&mut rig)?;

    let asked = (CLIENT_MAC, CLIENT);
    let mut done = vec![
        arp((CLIENT_MAC, BROADCAST), ArpOperation::REQUEST, asked, ([0; 6], VIP)),
        arp((STRANGER_MAC, BROADCAST), ArpOperation::REPLY, (STRANGER_MAC, VIP), (BROADCAST, VIP)),
    ];
    done.extend(ndp::samples());
    done.extend(liveness::samples(&V4));
    for lan in [&V4, &V6] {
        done.push(Packet::tcp(lan.from(), (OWN, lan.nodes[0], 22)).bytes());
        done.push(Packet::tcp(lan.from(), (OWN, lan.other_vip, 22)).bytes());
    }
    for frame in done {
        let ran = rig.run(Hook::Ingress, &frame)?;
        ensure!(ran.verdict == Verdict::Pass && ran.frame == frame, "{:?} for {frame:02x?}", ran.verdict);
    }
    let (counted, events) = (rig.outcomes()?, rig.events());
    ensure!(counted.is_empty() && events.is_empty(), "counted {counted:?}, reported {events:?}");

    for lan in [&V4, &V6] {
        rig.lan = lan;
        select_endpoint::here(&mut rig)?;
        let left = Packet::syn(lan.from(), lan.to());
        let ran = rig.run(Hook::Ingress, &left.bytes())?;
        ensure!(ran.frame == lan.at_pod(left, 0).bytes(), "{}: tc did not process the deferred packet", lan.family);
    }
    ensure!(rig.outcome(DeliveredNew)? == 2 && rig.outcome(Passthrough)? == 0, "counted {:?}", rig.outcomes()?);
    Ok(())
}
