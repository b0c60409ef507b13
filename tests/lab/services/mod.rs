//! Traffic to Services, and the effect of a Service's fields, annotations and endpoints.

pub(super) mod deny_list;
pub(super) mod endpoint_changes;
pub(super) mod health_check_node_port;
pub(super) mod ipv6;
pub(super) mod lan_clients;
pub(super) mod node_clients;
pub(super) mod spec_fields;
pub(super) mod udp_flows;
pub(super) mod whole_ip;
