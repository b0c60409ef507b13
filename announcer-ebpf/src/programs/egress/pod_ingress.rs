//! tc ingress on the host side of a pod interface: marks replies to clients of a VIP, so that the node's NAT recognises
//! them even if conntrack has expired the flow. An existing mark is kept, because other software may compare the whole
//! value. That happens behind a bridge, where br_netfilter runs the prerouting chains before this program.
//!
//! TCP needs this too: kube-proxy sets conntrack's idle timeout to one day, and a flow may be idle for five.

use announcer_ebpf::packet::{ethernet, ip, transport};
use aya_ebpf::bindings::{__sk_buff, TC_ACT_UNSPEC};

use super::{Headers, headers, l4_header, reply_key};
use crate::{
    maps::MARK,
    programs::{backend::flow_table::find_reply, counters::now, lookup::tables},
};

/// Sets the packet mark on an unmarked load-balanced reply. The packet always continues to the next tc program.
#[inline(always)]
pub(crate) fn reply(skb: *mut __sk_buff) -> i32 {
    // SAFETY: the kernel passes a valid context.
    if unsafe { (*skb).mark } == 0 && is_reply(skb).is_some() {
        // SAFETY: the kernel passes a valid context, whose mark may be written.
        unsafe { (*skb).mark = MARK.load() };
    }
    TC_ACT_UNSPEC
}

/// Returns `Some` if this is a pod's reply to a client of a VIP, which the egress program would translate.
#[inline(always)]
fn is_reply(skb: *mut __sk_buff) -> Option<()> {
    // SAFETY: the kernel passes a valid context.
    let protocol = unsafe { (*skb).protocol };
    if protocol != u32::from(ethernet::IPV4) && protocol != u32::from(ethernet::IPV6) {
        return None;
    }
    let Headers { ip: header, .. } = headers(skb)?;
    // Later fragments have no ports. The kernel reassembles them with the mark of the first one.
    if header.fragment == ip::LATER_FRAGMENT || (header.protocol != ip::TCP && header.protocol != ip::UDP) {
        return None;
    }
    let l4 = l4_header(skb, header.header_len, transport::UDP_LEN)?;
    // SAFETY: `l4_header` has checked the length.
    let key = unsafe { reply_key(&header, l4) };
    find_reply(tables()?, &key)?;
    now().map(drop)
}
