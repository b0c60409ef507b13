//! The test cases of the `lab` suite, which runs real agents in network namespaces.

mod api_suite;
mod bgp;
mod coexistence;
mod commands;
mod datapath;
mod diagnosis;
mod failover;
mod harness;
mod ipam;
mod kubernetes;
mod operations;
mod quick;
mod security;
mod services;

pub use harness::plain_lab::hold_lab;

use crate::support::runner::Case;

/// Returns the test cases of the `lab` suite. A group can have cases from several files, and runs them in this order.
#[must_use]
pub fn all() -> Vec<Case> {
    [
        harness::runner::cases(),
        harness::plain_lab::cases(),
        failover::connection_survival::cases(),
        operations::upgrade::cases(),
        services::whole_ip::cases(),
        failover::node_failure::cases(),
        failover::node_boot::cases(),
        failover::eligible_nodes::cases(),
        kubernetes::api_faults::cases(),
        kubernetes::api_connections::cases(),
        failover::interface_faults::cases(),
        coexistence::kube_proxy::cases(),
        coexistence::mode_changes::cases(),
        coexistence::cilium_xdp::cases(),
        bgp::cases(),
        coexistence::migrate::cases(),
        coexistence::cilium_objects::cases(),
        commands::pools::cases(),
        ipam::pool_crd_deletion::cases(),
        ipam::allocation::cases(),
        ipam::unsatisfiable_requests::cases(),
        ipam::shared_ips::cases(),
        services::ipv6::cases(),
        ipam::advertised_prefix::cases(),
        ipam::dhcp::cases(),
        security::tenant_limits::cases(),
        security::tenant_isolation::cases(),
        ipam::address_conflicts::cases(),
        datapath::tampering::cases(),
        datapath::path_mtu_and_icmp::cases(),
        services::spec_fields::cases(),
        services::deny_list::cases(),
        coexistence::cilium_gateway::cases(),
        datapath::routed_backends::cases(),
        datapath::second_interface::cases(),
        datapath::hypervisor_firewall::cases(),
        datapath::offloads::cases(),
        services::lan_clients::cases(),
        services::node_clients::cases(),
        diagnosis::handshake_findings::cases(),
        diagnosis::only_pod::cases(),
        diagnosis::handshake_workarounds::cases(),
        diagnosis::no_false_findings::cases(),
        services::health_check_node_port::cases(),
        services::endpoint_changes::cases(),
        services::udp_flows::cases(),
        failover::http3::cases(),
        diagnosis::explain::cases(),
        diagnosis::explain_lan::cases(),
        diagnosis::explain_misconfigurations::cases(),
        diagnosis::explain_plugin::cases(),
        diagnosis::explain_remedies::cases(),
        commands::monitor::cases(),
        commands::top::cases(),
        commands::status::cases(),
        commands::plugin_live::cases(),
        commands::plugin_connectivity::cases(),
        commands::plugin_views::cases(),
        datapath::non_vip_traffic::cases(),
        failover::agent_restarts::cases(),
        operations::full_disk::cases(),
        failover::peer_protocol::cases(),
        security::spoofing::cases(),
        operations::drain_and_uninstall::cases(),
        kubernetes::control_plane::cases(),
        kubernetes::kustomizations::cases(),
        operations::user_docs::cases(),
        kubernetes::gitops::cases(),
        datapath::without_agents::cases(),
        datapath::attach_modes::cases(),
        datapath::egress_chain::cases(),
        failover::failure_detector::cases(),
        operations::configuration_errors::cases(),
        operations::other_kernels::cases(),
        operations::footprint::cases(),
        commands::plugin_cleanup::cases(),
    ]
    .into_iter()
    .flatten()
    .map(api_suite::mark)
    .map(quick::mark)
    .collect()
}
