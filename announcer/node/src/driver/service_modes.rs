//! Generates Kubernetes Events on Services when the forwarding mode changes.

use std::collections::{BTreeMap, BTreeSet};

use announcer_core::{
    forwarding::Forwarding,
    ipam::{EventSeverity, EventSubject, ObjectEvent},
    state::{ClusterState, ForwardingMode, ObjectName, ServiceForwarding},
    status_reason::StatusReason,
};

/// The Services whose ports are all in passthrough mode.
#[derive(Debug, Default)]
pub struct ServiceModes(BTreeSet<ObjectName>);

/// Returns the forwarding mode of each of `services`.
pub(super) fn of(
    state: &ClusterState,
    forwarding: &Forwarding,
    services: BTreeSet<ObjectName>,
) -> BTreeMap<ObjectName, ServiceForwarding> {
    let with_mode = |name: ObjectName| {
        let backends = state.admission.vips_of(&name).iter().flat_map(|vip| forwarding.backends_of(*vip));
        let ports: Vec<_> =
            backends.filter(|backend| backend.service == name).map(|backend| backend.passthrough).collect();
        (name, ServiceForwarding::of_ports(&ports))
    };
    services.into_iter().map(with_mode).collect()
}

impl ServiceModes {
    /// Stores the forwarding modes of some Services, and returns an Event for each change. A new Service gets an Event
    /// only if it uses passthrough mode.
    pub(super) fn update(
        &mut self,
        state: &ClusterState,
        modes: BTreeMap<ObjectName, ServiceForwarding>,
    ) -> Vec<ObjectEvent> {
        let changed = modes.into_iter().filter_map(|(name, status)| {
            let was_passthrough = self.0.remove(&name);
            if status.mode == Some(ForwardingMode::Passthrough) {
                self.0.insert(name.clone());
            }
            let (severity, reason, note) = match (was_passthrough, status.mode) {
                (false, Some(ForwardingMode::Passthrough)) => {
                    let note = format!(
                        "Service traffic is forwarded by kube-proxy or Cilium instead of announcer: {}",
                        status.reason
                    );
                    let severity = if status.is_expected { EventSeverity::Normal } else { EventSeverity::Warning };
                    (severity, StatusReason::Passthrough, note)
                }
                (true, Some(ForwardingMode::Dsr)) => (
                    EventSeverity::Normal,
                    StatusReason::DirectServerReturn,
                    "Service traffic is forwarded by announcer again".to_owned(),
                ),
                _ => return None,
            };
            let uid = state.objects.services.get(&name)?.uid.clone();
            Some(ObjectEvent { subject: EventSubject::Service { name, uid }, severity, reason, note })
        });
        changed.collect()
    }

    /// Returns the Services whose ports are all in passthrough mode.
    pub fn in_passthrough(&self) -> impl Iterator<Item = &ObjectName> {
        self.0.iter()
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
