//! The combinations that have a name.

use super::{
    dimensions::{BGP, IPV6, Value, XDP, client, mtu, nics, node, pod, switch, topology},
    oracle::Expectation::{self, Invariant, Reported, Unobservable, Works},
};

/// Setups in which `dsr` mode has failed while the Service was reported as healthy.
pub(super) const KNOWN_FAULTS: &[(&str, &[Value], Expectation)] = &[
    ("Vagrant", &[nics::NAT], Works),
    ("node as NAT router", &[topology::NAT_NODE], Works),
    ("NAT router in tunnel mode", &[topology::NAT_NODE, switch::BRIDGE_NETFILTER, client::FIREWALLED], Works),
    ("port forward on hypervisor", &[switch::BRIDGE_NETFILTER, client::PORT_FORWARD], Works),
    ("IPv6 port forward on hypervisor", &[switch::BRIDGE_NETFILTER, client::PORT_FORWARD, IPV6], Works),
    ("IPv6 behind hypervisor firewall", &[switch::PROXMOX, IPV6], Works),
    ("hypervisor firewall that admits only cluster sources", &[switch::CLUSTER_SOURCES], Works),
    ("dead switch port of leader", &[nics::DEAD_PORT], Works),
    ("node in other subnet", &[topology::ROUTED_NODE], Works),
    ("node without IPv6 gateway", &[client::ROUTED, node::NO_IPV6_GATEWAY, IPV6], Works),
    ("Wi-Fi bridge", &[switch::WIFI_BRIDGE], Works),
    (
        "Wi-Fi bridge and dead switch port",
        &[nics::DEAD_PORT, switch::WIFI_BRIDGE, client::PORT_FORWARD, BGP],
        Invariant,
    ),
    ("pods with smaller MTU than LAN", &[mtu::JUMBO], Works),
    ("IPv6 pods with smaller MTU than LAN", &[mtu::JUMBO, IPV6], Works),
    ("node behind VPN", &[topology::VPN_NODE], Reported),
    ("blocked tunnel port", &[switch::BLOCKED_TUNNEL], Reported),
    ("flapping route", &[topology::FLAPPING_ROUTE], Reported),
    ("policy routing", &[client::POLICY_ROUTED, BGP], Reported),
    ("TFTP helper", &[node::TFTP_HELPER], Unobservable),
    ("VPN sidecar", &[pod::VPN_SIDECAR], Reported),
    ("Multus", &[pod::MULTUS], Reported),
    ("firewalld", &[node::FIREWALLD], Reported),
];

/// The combinations whose twin test runs without `--long`, and in the suite `lab`.
pub(super) const DEFAULT_TWINS: [&str; 3] = ["node as NAT router", "port forward on hypervisor", "VPN sidecar"];

/// The combinations in which the failover, restart and upgrade cases run, in addition to the twin test.
pub(super) const ENVIRONMENTS: &[(&str, &[Value])] = &[
    ("plain veth", &[]),
    ("native XDP", &[XDP]),
    ("Cilium", &[node::CILIUM]),
    ("Cilium with XDP", &[node::CILIUM, XDP]),
    ("unicast flooding", &[switch::FLOODING]),
    ("unicast flooding with XDP", &[switch::FLOODING, XDP]),
    ("control plane nodes", &[node::CONTROL_PLANE]),
    ("priority tags", &[client::PRIORITY_TAGS]),
    ("priority tags with XDP", &[client::PRIORITY_TAGS, XDP]),
    ("BIG TCP", &[node::BIG_TCP]),
    ("strict rp_filter", &[node::STRICT_RP_FILTER]),
    ("multihomed nodes", &[nics::MULTIHOMED]),
    ("dedicated VLAN", &[nics::DEDICATED_VLAN]),
    ("VPN gateway", &[client::VPN]),
    ("late API server", &[node::LATE_API_SERVER]),
    ("hypervisor firewall", &[switch::PROXMOX]),
    ("hypervisor firewall with XDP", &[switch::PROXMOX, XDP]),
    ("hypervisor firewall that allows invalid packets", &[switch::PROXMOX_ALLOW_INVALID]),
    ("hypervisor firewall with ipfilter", &[switch::PROXMOX_IPFILTER]),
    ("hypervisor firewall on a hybrid bridge", &[switch::OPENSTACK_HYBRID]),
    ("hypervisor firewall that allows only IP and ARP", &[switch::OPENSTACK]),
];
