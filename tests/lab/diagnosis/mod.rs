//! What `explain` and the health findings report, and whether their remedies work.

pub(super) mod bystander_traffic;
pub(super) mod explain;
pub(super) mod explain_lan;
pub(super) mod explain_misconfigurations;
pub(super) mod explain_plugin;
pub(super) mod explain_remedies;
pub(super) mod handshake_findings;
pub(super) mod handshake_workarounds;
pub(super) mod no_false_findings;
pub(super) mod only_pod;
