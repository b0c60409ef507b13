use std::io;

/// An error updating the NAT rules. Each message describes the impact on traffic.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "cannot {doing} the nftables chain that exempts replies from masquerading: {source}. UDP clients that are \
         idle for longer than net.netfilter.nf_conntrack_udp_timeout_stream may get replies from a node IP. Raise \
         that timeout, or use a kernel with nf_tables"
    )]
    Chain { doing: &'static str, source: io::Error },
    #[error(
        "cannot update the nftables rules for port ranges and egress: {source}. Outgoing connections use the node's IP. \
         Check that the kernel has CONFIG_NF_CONNTRACK_LABELS and CONFIG_NF_CONNTRACK_ZONES"
    )]
    WholeIp { source: io::Error },
    #[error(
        "cannot update the nftables rules for VIPs: {source}. Clients on this node or on a VPN routed through it may \
         not reach VIPs. Check that the kernel supports nf_tables"
    )]
    Services { source: io::Error },
    #[error(
        "cannot update the nftables rules for BGP routes: {source}. Packets to unused IPs or ports may loop between \
         this node and the router. Check that the kernel supports nf_tables"
    )]
    Aggregates { source: io::Error },
    #[error(
        "cannot delete stale conntrack entries: {source}. UDP clients on this node or on a VPN routed through it \
         may keep sending to a removed pod, and flows whose egress has ended may keep their pod's IP. Check that the \
         kernel supports nf_conntrack_netlink"
    )]
    Conntrack { source: io::Error },
    #[error(
        "cannot check whether this node masquerades traffic: {source}; not updating the nftables chain that \
         exempts replies from masquerading"
    )]
    Inspect { source: io::Error },
}
