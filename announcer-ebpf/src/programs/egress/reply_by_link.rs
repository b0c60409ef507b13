//! tc egress: sends replies through the interface on which their requests arrive, because a router may drop asymmetric
//! traffic.

use announcer_ebpf::abi::Outcome;
use aya_ebpf::bindings::TC_ACT_REDIRECT;

use crate::{
    kernel::{self, Skb, global_function},
    programs::lookup::{link_of_flow, tables},
    results::Translation,
};

global_function!(
    /// Sends a translated reply to the gateway of the interface `link`, unless the node's route uses that interface
    /// anyway. For `link`, see [`FlowEntry::link`](announcer_ebpf::abi::FlowEntry::link).
    pub(super) fn reply_by_link(skb: Skb, link: u16, v6: bool) -> Translation {
        const BY_ROUTE: Translation = Translation::Done(Outcome::ReplyTranslated);
        let Some(tables) = tables() else { return BY_ROUTE };
        if link == 0 {
            return BY_ROUTE;
        }
        let link = link_of_flow(tables, link);
        let (index, gateway) = (link.ifindex, if v6 { link.gateway_v6 } else { link.gateway_v4 });
        if index == 0 || index == skb.ifindex() {
            return BY_ROUTE;
        }
        if gateway.is_unspecified() {
            return Outcome::ReplyByOtherLink.into();
        }
        if !skb.fits_mtu(index) {
            return BY_ROUTE;
        }
        match kernel::redirect_to_next_hop(index, gateway) {
            TC_ACT_REDIRECT => Translation::Redirected(Outcome::ReplyTranslated),
            _ => BY_ROUTE,
        }
    }
);
