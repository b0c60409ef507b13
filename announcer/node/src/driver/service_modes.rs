//! Generates Kubernetes Events on Services when the forwarding mode changes.

use std::collections::BTreeMap;

use announcer_core::{
    forwarding::Forwarding,
    ipam::{EventSeverity, EventSubject, ObjectEvent},
    state::{ClusterState, ForwardingMode, ObjectName, Passthrough, ServiceForwarding},
    status_reason::StatusReason,
};

/// The forwarding modes at the last update, of the Services that may get an Event.
#[derive(Debug, Default)]
pub struct ServiceModes(BTreeMap<ObjectName, ServiceForwarding>);

impl ServiceModes {
    /// Returns the forwarding mode of each Service that has a port in passthrough mode, or was in that mode at the last
    /// update. No other Service can get an Event.
    pub(super) fn of_interest(&self, forwarding: &Forwarding) -> BTreeMap<ObjectName, ServiceForwarding> {
        let passed_through = forwarding.backends().filter(|(_, backend)| backend.passthrough.is_some());
        let names = passed_through.map(|(_, backend)| &backend.service).chain(self.in_passthrough());
        let mut ports: BTreeMap<&ObjectName, Vec<Option<Passthrough>>> = names.map(|name| (name, Vec::new())).collect();
        for (_, backend) in forwarding.backends() {
            if let Some(modes) = ports.get_mut(&backend.service) {
                modes.push(backend.passthrough);
            }
        }
        ports.into_iter().map(|(name, modes)| (name.clone(), ServiceForwarding::of_ports(&modes))).collect()
    }

    /// Stores the current forwarding modes and returns an Event for each change. A new Service gets an Event only if it
    /// uses passthrough mode.
    pub(super) fn update(
        &mut self,
        state: &ClusterState,
        now: BTreeMap<ObjectName, ServiceForwarding>,
    ) -> Vec<ObjectEvent> {
        let changed = now.iter().filter_map(|(name, status)| {
            let before = self.0.get(name).and_then(|status| status.mode);
            let (severity, reason, note) = match (before, status.mode) {
                (before, Some(ForwardingMode::Passthrough)) if before != Some(ForwardingMode::Passthrough) => {
                    let note = format!(
                        "Service traffic is forwarded by kube-proxy or Cilium instead of announcer: {}",
                        status.reason
                    );
                    let severity = if status.is_expected { EventSeverity::Normal } else { EventSeverity::Warning };
                    (severity, StatusReason::Passthrough, note)
                }
                (Some(ForwardingMode::Passthrough), Some(ForwardingMode::Dsr)) => (
                    EventSeverity::Normal,
                    StatusReason::DirectServerReturn,
                    "Service traffic is forwarded by announcer again".to_owned(),
                ),
                _ => return None,
            };
            let uid = state.objects.services.get(name)?.uid.clone();
            Some(ObjectEvent { subject: EventSubject::Service { name: name.clone(), uid }, severity, reason, note })
        });
        let events = changed.collect();
        self.0 = now;
        events
    }

    /// Returns the Services whose ports are all in passthrough mode.
    pub fn in_passthrough(&self) -> impl Iterator<Item = &ObjectName> {
        self.0.iter().filter(|(_, status)| status.mode == Some(ForwardingMode::Passthrough)).map(|(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use announcer_core::state::Service;

    use super::*;

    fn name() -> ObjectName {
        ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() }
    }

    fn status(mode: Option<ForwardingMode>) -> BTreeMap<ObjectName, ServiceForwarding> {
        BTreeMap::from([(name(), ServiceForwarding { mode, reason: String::new(), is_expected: false })])
    }

    #[test]
    fn switch_between_ebpf_and_kube_proxy_forwarding_emits_one_event() {
        let mut state = ClusterState::new("n1");
        state.objects.services.insert(name(), Service::default());
        let mut modes = ServiceModes::default();
        let mut reasons = |mode| -> Vec<StatusReason> {
            modes.update(&state, status(mode)).into_iter().map(|event| event.reason).collect()
        };
        assert_eq!(reasons(Some(ForwardingMode::Dsr)), Vec::<StatusReason>::new());
        assert_eq!(reasons(Some(ForwardingMode::Passthrough)), [StatusReason::Passthrough]);
        assert_eq!(reasons(Some(ForwardingMode::Passthrough)), Vec::<StatusReason>::new());
        assert_eq!(reasons(Some(ForwardingMode::Dsr)), [StatusReason::DirectServerReturn]);
        assert_eq!(ServiceModes::default().update(&state, status(Some(ForwardingMode::Passthrough))).len(), 1);
        assert_eq!(ServiceModes::default().update(&state, status(None)).len(), 0);
    }
}
