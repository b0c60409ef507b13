//! Entry points of the XDP and tc programs.
//!
//! announcer balances with direct server return (DSR). The **leader** of a VIP receives the client's packets and
//! selects the backend node with a Maglev table. The **backend node** translates the VIP to a pod (DNAT) and sends the
//! pod's replies straight to the client.
//!
//! The first packet of a connection:
//!
//! 1. On the leader, [`ingress::fast_path`] selects the backend node and forwards the frame. No flow is stored.
//! 2. On the backend node, [`backend::known_flow`] does not find the flow: a flow miss. (For most SYNs,
//!    [`backend::syn_fast_path`] performs steps 2 to 5 at once.)
//! 3. [`ingress::flow_miss`] accepts the SYN. Later packets of an unknown flow are handed over to another owner.
//! 4. [`backend::select_endpoint`] chooses a pod and stores the flow as half-open.
//! 5. [`backend::rewrite`] translates the address, and the kernel routes the packet to the pod.
//! 6. [`egress`] rewrites the source of the pod's reply to the VIP.
//!
//! The modules:
//!
//! - [`ingress`]: classifies incoming frames, selects the backend node and forwards packets between nodes.
//! - [`backend`]: the flow tables, pod selection and address translation.
//! - [`egress`]: replies and ICMP errors from pods.
//! - [`responders`]: ARP, NDP, BFD, liveness probes, pings, TCP resets and ICMP errors.
//! - [`hook`]: the differences between XDP and tc; [`packet_context`]: the slow path's state, which [`parse`] fills in.
//! - [`lookup`]: the agent's tables and the Bloom filter; [`capture`], [`counters`], [`debug_log`]: outcomes.
//!
//! All of this is safe Rust, built on these parts of [`crate::kernel`]:
//!
//! - A `Shared` or `SharedMut` is a view of a map value, which the agent or another CPU may change between two reads.
//! - `Tables` returns such views, and masks each index instead of failing.
//! - `global_function!` makes the verifier check a function once, instead of on every path that calls it.

mod backend;
#[cfg(feature = "bench")]
mod bench;
mod capture;
mod counters;
mod debug_log;
mod egress;
mod encapsulation;
mod hook;
mod ingress;
mod lookup;
mod next_hop;
mod packet_context;
mod parse;
mod responders;
mod tc_hook;
mod tc_rewrite;
mod xdp_hook;

use announcer_ebpf::packet::ethernet::VLAN_ID;
use aya_ebpf::{
    bindings::{TC_ACT_UNSPEC, xdp_action::XDP_PASS},
    macros::{classifier, xdp},
};

use self::hook::Hook;
use crate::kernel::{Skb, Xdp, entry_point};

entry_point!(
    /// Entry point of the XDP program for the node's uplink interfaces.
    #[xdp]
    fn announcer_xdp(xdp: Xdp) -> u32 {
        let action = ingress::frame(xdp);
        debug_log::log_frame(xdp);
        action as u32
    }
);

entry_point!(
    /// Multi-buffer XDP, for interfaces with a large MTU. The headers are always in the first buffer.
    #[xdp(frags)]
    fn announcer_frags(xdp: Xdp) -> u32 {
        let action = ingress::frame(xdp);
        debug_log::log_frame(xdp);
        action as u32
    }
);

entry_point!(
    /// An XDP program that runs only the slow path, so that tests can compare it with the fast path. It is never
    /// attached.
    #[xdp]
    fn announcer_slow_path(xdp: Xdp) -> u32 {
        xdp.finish(capture::observed(xdp, ingress::slow_path)) as u32
    }
);

entry_point!(
    /// Entry point of the tc ingress program for the node's uplink interfaces. It runs instead of, or in addition to,
    /// XDP.
    #[classifier]
    fn announcer_ingress(skb: Skb) -> i32 {
        // A VLAN frame belongs to another interface. VLAN 0 is only a priority tag (IEEE 802.1Q).
        if skb.vlan_present() != 0 && skb.vlan_tci() & u32::from(VLAN_ID) != 0 {
            return TC_ACT_UNSPEC;
        }
        tc_hook::pull_headers(skb);
        let action = ingress::frame(skb);
        // Ends the chain of programs, so that Cilium's do not see the frame.
        if action == TC_ACT_UNSPEC && ingress::concerns_only_nodes(skb) { tc_hook::end_chain(skb) } else { action }
    }
);

entry_point!(
    /// Entry point of the tc egress program, which restores the VIP as the source address of replies.
    #[classifier]
    fn announcer_egress(skb: Skb) -> i32 {
        egress::reply(skb)
    }
);

entry_point!(
    /// Entry point of the tc egress program for interfaces without Ethernet headers.
    #[classifier]
    fn announcer_l3_egress(skb: Skb) -> i32 {
        egress::layer3::reply(skb)
    }
);

entry_point!(
    /// Entry point of the tc program that rewrites a reply on the egress fast path. It is reached by a tail call, and
    /// is never attached to an interface.
    #[classifier]
    fn announcer_known_reply(skb: Skb) -> i32 {
        egress::known_reply::rewrite(skb)
    }
);

entry_point!(
    /// An XDP program that passes every packet, including multi-buffer packets. XDP_TX on a veth works only if the
    /// peer interface has an XDP program.
    #[xdp(frags)]
    fn announcer_pass(_: Xdp) -> u32 {
        XDP_PASS
    }
);
