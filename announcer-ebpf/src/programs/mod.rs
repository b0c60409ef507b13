//! Entry points of the XDP and tc programs.
//!
//! announcer balances with direct server return (DSR). The **leader** of a VIP receives the client's packets and
//! selects the backend node with a Maglev table. The **backend node** translates the VIP to a pod (DNAT) and sends the
//! pod's replies straight to the client.
//!
//! The first packet of a connection:
//!
//! 1. On the leader, [`fast_path`] selects the backend node and forwards the frame. No flow is stored.
//! 2. On the backend node, [`known_flow`] does not find the flow: a flow miss.
//! 3. [`flow_miss`] accepts the SYN. Later packets of an unknown flow are handed over to another possible owner.
//! 4. [`select_endpoint`] chooses a pod and stores the flow as half-open.
//! 5. [`rewrite`] translates the address, and the kernel routes the packet to the pod.
//! 6. [`egress`] rewrites the source of the pod's reply to the VIP.
//!
//! The modules:
//!
//! - [`ingress`]: entry point and slow path; [`fast_path`]: most TCP and UDP packets; [`new_flow`]: most SYNs.
//! - [`select_node`]: backend node selection on the slow path; [`forward`]: forwarding and encapsulation.
//! - [`known_flow`]: flow lookup and state; [`flow_table`], [`half_open`]: flow storage; [`flow_miss`]: unknown flows.
//! - [`select_endpoint`]: pod selection; [`rewrite`]: address translation.
//! - [`handover_receive`], [`tunnel`]: packets from other nodes; [`liveness`]: peer probes; [`bfd`]: BFD responder.
//! - [`egress`]: pod replies; [`known_reply`]: their fast path; [`reply_by_leader`]: replies tunnelled to the leader.
//! - [`egress_icmp`]: outgoing ICMP errors; [`pod_ingress`]: marks replies for the node's NAT.
//! - [`direct_request`]: clients that also reach a flow's pod without the VIP.
//! - [`arp`], [`ndp`]: address resolution for VIPs; [`no_service`]: other packets to a VIP, such as pings.
//! - [`fragments`]: later fragments; [`reject`]: TCP resets and ICMP errors; [`capture`]: packet capture.
//! - [`lookup`]: the agent's tables and the Bloom filter; [`packet_context`]: slow path state; [`hook`]: XDP or tc.
//! - [`packet_pointer`], [`counters`], [`debug_log`]: utilities.

mod arp;
#[cfg(feature = "bench")]
mod bench;
mod bfd;
mod capture;
mod counters;
mod debug_log;
mod direct_request;
mod egress;
mod egress_icmp;
mod fast_path;
mod flow_miss;
mod flow_table;
mod forward;
mod fragments;
mod half_open;
mod handover_receive;
mod hook;
mod ingress;
mod known_flow;
mod known_reply;
mod liveness;
mod lookup;
mod ndp;
mod new_flow;
mod no_service;
mod packet_context;
mod packet_pointer;
mod pod_ingress;
mod reject;
mod reply_by_leader;
mod rewrite;
mod select_endpoint;
mod select_node;
mod tc_hook;
mod tunnel;

use aya_ebpf::{
    bindings::{TC_ACT_OK, TC_ACT_UNSPEC, xdp_action::XDP_PASS},
    macros::{classifier, xdp},
    programs::{TcContext, XdpContext},
};
use hook::{GlobalFunctions, Hook, Tc, Xdp};

pub(crate) use self::packet_context::PacketContext;

/// XDP on an uplink.
#[xdp]
fn announcer_xdp(ctx: XdpContext) -> u32 {
    let action = ingress::frame(Xdp(ctx.ctx));
    debug_log::log_frame(&ctx);
    action as u32
}

/// Multi-buffer XDP, for interfaces with a large MTU. The headers are always in the first buffer.
#[xdp(frags)]
fn announcer_frags(ctx: XdpContext) -> u32 {
    let action = ingress::frame(Xdp(ctx.ctx));
    debug_log::log_frame(&ctx);
    action as u32
}

/// An XDP program that runs only the slow path, so that tests can compare it with the fast path. It is never
/// attached.
#[xdp]
fn announcer_slow_path(ctx: XdpContext) -> u32 {
    let hook = Xdp(ctx.ctx);
    hook.finish(capture::observed(hook, GlobalFunctions::slow_path)) as u32
}

/// tc ingress on an uplink, instead of or in addition to XDP.
#[classifier]
fn announcer_ingress(ctx: TcContext) -> i32 {
    const VLAN_ID: u32 = 0xFFF;
    // A VLAN frame belongs to another interface. VLAN 0 is only a priority tag (IEEE 802.1Q).
    // SAFETY: the kernel passes a valid context.
    if unsafe { (*ctx.skb.skb).vlan_present != 0 && (*ctx.skb.skb).vlan_tci & VLAN_ID != 0 } {
        return TC_ACT_UNSPEC;
    }
    let hook = Tc(ctx.skb.skb);
    hook.pull();
    let action = ingress::frame(hook);
    // Ends the chain of programs, so that Cilium's do not see the frame.
    if action == TC_ACT_UNSPEC && ingress::concerns_only_nodes(hook) { TC_ACT_OK } else { action }
}

/// tc egress on an interface that carries replies.
#[classifier]
fn announcer_egress(ctx: TcContext) -> i32 {
    egress::reply(&ctx)
}

/// The second half of the egress fast path. Reached by a tail call, and never attached.
#[classifier]
fn announcer_known_reply(ctx: TcContext) -> i32 {
    known_reply::rewrite(ctx.skb.skb)
}

/// tc ingress on the host side of a pod interface.
#[classifier]
fn announcer_pod_ingress(ctx: TcContext) -> i32 {
    pod_ingress::reply(ctx.skb.skb)
}

/// An XDP program that passes every packet, including multi-buffer packets. XDP_TX on a veth works only if the
/// peer interface has an XDP program.
#[xdp(frags)]
fn announcer_pass(_: XdpContext) -> u32 {
    XDP_PASS
}
