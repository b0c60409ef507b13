//! The Service condition that lists the annotations and labels that do not have their full effect.

use super::warning_condition::SETTINGS_IGNORED;
use crate::{
    health::whole_ip,
    names,
    state::{ClusterState, Condition, NamedService, Resolver},
};

/// Maximum number of settings that the message describes. Further settings are only counted.
const MAX_DESCRIBED: usize = 4;

/// Returns the Service's `SettingsIgnored` condition, or `None` if all of its settings have their effect.
pub(super) fn condition(
    state: &ClusterState,
    named @ NamedService { name, service }: NamedService<'_>,
) -> Option<Condition> {
    let mut findings = service.foreign_settings(name, &state.objects.policies);
    if !service.names_other_proxy(state.objects.cilium.proxy_name.as_deref()) {
        findings.retain(|finding| finding.key != names::PROXY_NAME_LABEL);
    }
    let is_passthrough = !findings.is_empty() && Resolver::new(state).is_passed_through(named);
    let mut messages: Vec<String> = whole_ip::faults(state, named).into_values().collect();
    messages.extend(findings.iter().filter_map(|finding| finding.ignored(is_passthrough)));
    if messages.len() > MAX_DESCRIBED {
        let omitted = messages.len() - MAX_DESCRIBED;
        messages.truncate(MAX_DESCRIBED);
        messages.push(format!("{omitted} more not shown"));
    }
    SETTINGS_IGNORED.with_message(service, messages.join(". "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ipam::fixtures::{name, pool, service, settle, shown, state},
        status_reason::StatusReason,
    };

    /// Sets the annotations of shop/web and runs the allocator. Returns the condition's message and the number of
    /// Events that repeat it.
    fn annotate(state: &mut ClusterState, annotations: &[(&str, &str)]) -> (Option<String>, usize) {
        if !state.objects.services.contains_key(&name("web")) {
            state.objects.services.insert(name("web"), service());
        }
        let web = state.objects.services.get_mut(&name("web")).unwrap();
        web.annotations = annotations.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let plan = settle(state);
        let events = plan.releases.iter().chain(&plan.grants).flat_map(|step| &step.events);
        let message =
            SETTINGS_IGNORED.current(&state.objects.services[&name("web")]).map(|condition| condition.message.clone());
        (message, events.filter(|event| event.reason == StatusReason::SettingsIgnored).count())
    }

    #[test]
    fn ignored_setting_is_reported_once_and_until_it_is_removed() {
        let mut state = state([("p", pool(&["10.0.0.1/32"]))]);
        let egress = [("kube-vip.io/egress", "true")];
        let (message, events) = annotate(&mut state, &egress);
        assert!(message.as_ref().is_some_and(|text| text.contains(egress[0].0)) && events == 1, "{message:?}");
        assert_eq!(shown(&state, "web"), ["10.0.0.1"]);
        state.objects.services.get_mut(&name("web")).unwrap().generation += 1;
        assert_eq!(annotate(&mut state, &egress), (message, 0));
        assert_eq!(annotate(&mut state, &[]), (None, 0));
    }

    #[test]
    fn setting_that_needs_passthrough_is_reported_only_in_dsr_mode() {
        let mut state = state([("p", pool(&["10.0.0.1/32"]))]);
        let l7 = ("service.cilium.io/lb-l7", "enabled");
        assert_eq!(annotate(&mut state, &[l7]), (None, 0));
        let (message, _) = annotate(&mut state, &[l7, (names::FORWARDING_ANNOTATION, "dsr")]);
        assert!(message.as_ref().is_some_and(|text| text.contains(l7.0)), "{message:?}");
    }

    #[test]
    fn message_counts_settings_that_it_omits() {
        let mut state = state([("p", pool(&["10.0.0.1/32"]))]);
        let keys: Vec<String> = (0..MAX_DESCRIBED + 17).map(|i| format!("metallb.io/key-{i}")).collect();
        let annotations: Vec<(&str, &str)> = keys.iter().map(|key| (key.as_str(), "")).collect();
        let message = annotate(&mut state, &annotations).0.unwrap();
        assert!(message.contains(" 17 more"), "{message}");
    }
}
