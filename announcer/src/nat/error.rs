use std::io;

use crate::datapath;

/// An error in maintaining the NAT rules. Each message states the consequence.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "the nftables chain that exempts replies from masquerading cannot be {doing}: {source}; UDP clients that \
         are idle for longer than net.netfilter.nf_conntrack_udp_timeout_stream may get replies from a node IP; \
         raise that timeout, or use a kernel with nf_tables"
    )]
    Chain { doing: &'static str, source: io::Error },
    #[error(
        "cannot update the nftables table for local traffic: {source}; traffic from this node, or routed through \
         it from a VPN, may not reach VIPs; the kernel must support nf_tables"
    )]
    Services { source: io::Error },
    #[error("cannot check whether this node masquerades: {source}; keeping the current rules for replies")]
    Inspect { source: io::Error },
    #[error("cannot look up the pod interfaces on this node: {source}; keeping the current attachments")]
    Routes { source: io::Error },
    #[error(
        "cannot update the tc program on pod interfaces {links}: {source}; replies on idle flows may be masqueraded"
    )]
    Links { links: String, source: datapath::Error },
}
