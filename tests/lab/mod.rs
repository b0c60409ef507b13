//! The test cases of the `lab` suite, which runs real agents in network namespaces.

mod address_stability;
mod addresses;
mod advertised_prefix;
mod agents;
mod announceable;
mod api_connections;
mod api_faults;
mod api_suite;
mod attach_modes;
mod attacker;
mod bad_input;
mod bgp;
mod boot;
mod cilium_gateway;
mod cilium_objects;
mod cilium_xdp;
mod client_load;
mod conflicts;
mod connections;
mod control_plane;
mod datapath;
mod datapath_tampering;
mod deny_list;
mod deploy;
mod dhcp;
mod documents;
mod drain_and_uninstall;
mod endpoint_changes;
mod explain;
mod explain_causes;
mod explain_lan;
mod explain_plugin;
mod explain_remedies;
mod failure_detector;
mod footprint;
mod full_disk;
mod gitops;
mod handshake_workarounds;
mod handshakes;
mod health_checks;
mod http3;
mod hypervisor_firewall;
mod ipv6;
mod kube_proxy;
mod links;
mod migrate;
mod monitor;
mod node_failure;
mod not_ours;
mod odd_objects;
mod offloads;
mod only_node;
mod ordinary_day;
mod other_traffic;
mod passthrough;
mod path_mtu_and_icmp;
mod peers;
mod plain_lab;
mod plugin;
mod plugin_cleanup;
mod plugin_connectivity;
mod plugin_views;
mod pools;
mod requests;
mod runner;
mod second_segment;
mod segments;
mod service_fields;
mod sharing;
mod status;
mod tenant_limits;
mod tenants;
mod through_node;
mod top;
mod traffic;
mod udp_flows;
mod upgrade;
mod whole_ip;

pub use plain_lab::hold_lab;

use crate::support::runner::Case;

/// Returns the test cases of the `lab` suite. Slow cases come first, so that the others run in parallel with them.
#[must_use]
pub fn all() -> Vec<Case> {
    [
        runner::cases(),
        plain_lab::cases(),
        connections::cases(),
        upgrade::cases(),
        whole_ip::cases(),
        node_failure::cases(),
        boot::cases(),
        announceable::cases(),
        api_faults::cases(),
        api_connections::cases(),
        links::cases(),
        kube_proxy::cases(),
        passthrough::cases(),
        cilium_xdp::cases(),
        bgp::cases(),
        migrate::cases(),
        cilium_objects::cases(),
        pools::cases(),
        address_stability::cases(),
        addresses::cases(),
        requests::cases(),
        sharing::cases(),
        ipv6::cases(),
        advertised_prefix::cases(),
        dhcp::cases(),
        tenant_limits::cases(),
        tenants::cases(),
        conflicts::cases(),
        datapath_tampering::cases(),
        path_mtu_and_icmp::cases(),
        service_fields::cases(),
        deny_list::cases(),
        cilium_gateway::cases(),
        segments::cases(),
        second_segment::cases(),
        hypervisor_firewall::cases(),
        offloads::cases(),
        traffic::cases(),
        through_node::cases(),
        handshakes::cases(),
        only_node::cases(),
        handshake_workarounds::cases(),
        ordinary_day::cases(),
        health_checks::cases(),
        endpoint_changes::cases(),
        udp_flows::cases(),
        http3::cases(),
        explain::cases(),
        explain_lan::cases(),
        explain_causes::cases(),
        explain_plugin::cases(),
        explain_remedies::cases(),
        monitor::cases(),
        top::cases(),
        status::cases(),
        plugin::cases(),
        plugin_connectivity::cases(),
        plugin_views::cases(),
        not_ours::cases(),
        agents::cases(),
        full_disk::cases(),
        peers::cases(),
        attacker::cases(),
        drain_and_uninstall::cases(),
        control_plane::cases(),
        deploy::cases(),
        documents::cases(),
        gitops::cases(),
        datapath::cases(),
        attach_modes::cases(),
        failure_detector::cases(),
        bad_input::cases(),
        footprint::cases(),
        plugin_cleanup::cases(),
    ]
    .into_iter()
    .flatten()
    .map(api_suite::mark)
    .collect()
}
