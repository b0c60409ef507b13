//! Service conditions that exist only while they have something to report, and are then `True`.

use super::cut;
use crate::{
    names,
    state::{Condition, Service},
    status_reason::StatusReason,
};

/// The type and reason of such a condition.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WarningCondition {
    kind: &'static str,
    reason: StatusReason,
}

pub(crate) const ADDRESS_CONFLICT: WarningCondition =
    WarningCondition { kind: names::CONDITION_ADDRESS_CONFLICT, reason: StatusReason::AddressInUse };
pub(crate) const SETTINGS_IGNORED: WarningCondition =
    WarningCondition { kind: names::CONDITION_SETTINGS_IGNORED, reason: StatusReason::SettingsIgnored };

impl WarningCondition {
    /// Returns the condition of this type in the Service's status.
    pub(crate) fn current(self, service: &Service) -> Option<&Condition> {
        service.conditions.iter().find(|condition| condition.kind == self.kind)
    }

    /// Builds the condition for `service`. Returns `None` if `message` is empty.
    pub(crate) fn with_message(self, service: &Service, message: String) -> Option<Condition> {
        (!message.is_empty()).then(|| Condition {
            kind: self.kind.to_owned(),
            status: true,
            reason: self.reason.name().to_owned(),
            message: cut(message),
            observed_generation: (service.generation > 0).then_some(service.generation),
            last_transition: self.current(service).and_then(|old| old.last_transition),
        })
    }
}
