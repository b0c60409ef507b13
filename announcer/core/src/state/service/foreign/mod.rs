//! What announcer does with the Service annotations and labels of Cilium, MetalLB and kube-vip.
//!
//! [`SETTINGS`] determines the forwarding mode, the [`names::CONDITION_SETTINGS_IGNORED`] condition, the notes of
//! `announcer migrate` and the reference page.

mod node_selector;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use self::table::{KUBE_VIP_EGRESS, SETTINGS};
use crate::names;
use crate::state::{ObjectName, PASSTHROUGH_COST, Policy, Service, TrafficPolicy, link_pattern::LinkPattern};

/// The domains whose annotations are reported if [`SETTINGS`] does not list them. Subdomains are included.
pub const ANNOTATION_DOMAINS: [&str; 5] =
    ["cilium.io", "io.cilium", "metallb.io", "metallb.universe.tf", "kube-vip.io"];
/// The domains whose labels are reported if [`SETTINGS`] does not list them. Cilium's other domains are left out,
/// because users often choose labels such as `io.cilium/bgp` for their own selectors, and those keep working.
pub const LABEL_DOMAINS: [&str; 5] =
    ["service.cilium.io", "lbipam.cilium.io", "metallb.io", "metallb.universe.tf", "kube-vip.io"];

/// The part of a Service's metadata that holds a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    Annotation,
    Label,
}

/// The values for which a [`Setting`] applies. Values are compared case-insensitively.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    Always,
    Is(&'static [&'static str]),
    IsNot(&'static [&'static str]),
    /// The Service also has this other annotation.
    With(&'static str),
    /// The Service does not have this other annotation.
    Without(&'static str),
    /// The value is an interface name, and the L2AnnouncementPolicies do not restrict the Service to it.
    InterfaceNotInPolicy,
}

/// What announcer does with a [`Setting`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Treatment {
    /// The setting keeps its effect in both forwarding modes.
    Honoured,
    /// Only the node's proxy can apply the setting, so the Service uses passthrough mode.
    Passthrough,
    /// Only the node's proxy can apply the setting, but the Service works without it. It is reported in dsr mode.
    ReportedInDsr,
    /// The setting has no effect, and is reported.
    Reported,
    /// The other load balancer writes the key itself.
    Status,
}

/// One row of [`SETTINGS`]. If no row of a listed key applies, its value is the default and requests nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setting {
    /// The key and its aliases.
    pub keys: &'static [&'static str],
    pub place: Place,
    pub when: When,
    pub treatment: Treatment,
    /// The effect or the remedy, as a clause for messages and the reference page.
    pub detail: &'static str,
}

/// A setting of a Service that needs passthrough mode or has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignSetting<'s> {
    pub key: &'s str,
    /// Never [`Treatment::Honoured`] or [`Treatment::Status`].
    pub treatment: Treatment,
    detail: &'static str,
}

impl ForeignSetting<'_> {
    /// Returns why the setting has no effect in the Service's forwarding mode, or `None` if it has its effect.
    #[must_use]
    pub fn ignored(&self, is_passthrough: bool) -> Option<String> {
        let Self { key, detail, .. } = self;
        if self.treatment == Treatment::Reported {
            return Some(format!("{key} is ignored: {detail}"));
        }
        let mode = names::FORWARDING_ANNOTATION;
        (!is_passthrough).then(|| {
            format!("{key} is ignored in dsr mode: set {mode} to passthrough, where {detail} ({PASSTHROUGH_COST})")
        })
    }

    /// Returns what changes for a Service with this setting when it is migrated to announcer.
    #[must_use]
    pub fn migration_note(&self) -> String {
        let ignored = self.ignored(self.treatment == Treatment::Passthrough);
        ignored.unwrap_or_else(|| format!("{} selects passthrough mode, where {}", self.key, self.detail))
    }
}

impl When {
    /// Whether the condition holds for `value`, as far as the Service alone determines it.
    fn holds(self, value: &str, service: &Service) -> bool {
        let is_in = |values: &[&str]| values.iter().any(|listed| listed.eq_ignore_ascii_case(value));
        match self {
            Self::Always => true,
            Self::Is(values) => is_in(values),
            Self::IsNot(values) => !is_in(values),
            Self::With(key) => service.annotations.contains_key(key),
            Self::Without(key) => !service.annotations.contains_key(key),
            // With `auto`, kube-vip selects the interface by subnet, as announcer does.
            Self::InterfaceNotInPolicy => !is_in(&["", "auto"]),
        }
    }
}

impl Place {
    fn of(self, service: &Service) -> &BTreeMap<String, String> {
        match self {
            Self::Annotation => &service.annotations,
            Self::Label => &service.labels,
        }
    }

    /// Returns the finding for a key that [`SETTINGS`] does not list, if the key belongs to another load balancer.
    fn unknown(self, key: &str) -> Option<ForeignSetting<'_>> {
        let (domains, detail) = match self {
            Self::Annotation => (ANNOTATION_DOMAINS, "announcer does not know this annotation; check its spelling"),
            Self::Label => (LABEL_DOMAINS, "announcer does not know this label; check whether it is an annotation"),
        };
        let (prefix, _) = key.split_once('/')?;
        // `io.cilium` is in reverse notation, so its subdomains follow it.
        let is_within = |domain: &&str| {
            prefix.strip_suffix(*domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
                || domain.starts_with("io.") && prefix.strip_prefix(*domain).is_some_and(|rest| rest.starts_with('.'))
        };
        domains.iter().any(is_within).then_some(ForeignSetting { key, treatment: Treatment::Reported, detail })
    }
}

/// Returns the rows of [`SETTINGS`] for all products.
fn rows() -> impl Iterator<Item = &'static Setting> {
    SETTINGS.iter().flat_map(|(_, rows)| rows.iter())
}

impl Service {
    /// Whether Cilium's Cluster Mesh may forward the Service's external traffic to endpoints in other clusters.
    #[must_use]
    pub fn may_use_other_clusters(&self) -> bool {
        let mut values = table::GLOBAL.iter().filter_map(|key| self.annotations.get(*key));
        self.traffic_policy == TrafficPolicy::Cluster && values.any(|value| table::TRUE.holds(value, self))
    }

    /// Whether the Service has [`names::PROXY_NAME_LABEL`] with a value other than Cilium's proxy name.
    #[must_use]
    pub fn names_other_proxy(&self, cilium_proxy_name: Option<&str>) -> bool {
        self.labels.get(names::PROXY_NAME_LABEL).is_some_and(|name| Some(name.as_str()) != cilium_proxy_name)
    }

    /// Returns the key of an annotation or label that only the node's proxy can apply, or `None` if there is none.
    /// [`names::PROXY_NAME_LABEL`] is left out, because it depends on Cilium's settings: see
    /// [`Self::names_other_proxy`].
    #[must_use]
    pub fn passthrough_setting(&self) -> Option<&'static str> {
        let candidates = rows().filter(|row| !row.keys.contains(&names::PROXY_NAME_LABEL));
        candidates.filter(|row| row.treatment == Treatment::Passthrough).find_map(|row| {
            let is_set = |key: &&str| row.place.of(self).get(*key).is_some_and(|value| row.when.holds(value, self));
            row.keys.iter().copied().find(is_set)
        })
    }

    /// Returns the Service's settings that need passthrough mode or have no effect: annotations first, sorted by key.
    #[must_use]
    pub fn foreign_settings(&self, name: &ObjectName, policies: &BTreeMap<String, Policy>) -> Vec<ForeignSetting<'_>> {
        let mut findings = Vec::new();
        for place in [Place::Annotation, Place::Label] {
            for (key, value) in place.of(self) {
                let mut listed = rows().filter(|row| row.place == place && row.keys.contains(&key.as_str())).peekable();
                if listed.peek().is_none() {
                    findings.extend(place.unknown(key));
                }
                let row =
                    listed.find(|row| row.when.holds(value, self)).filter(|row| match (row.treatment, row.when) {
                        (Treatment::Honoured | Treatment::Status, _) => false,
                        (_, When::InterfaceNotInPolicy) => !self.is_restricted_to(value, name, policies),
                        _ => true,
                    });
                findings.extend(row.map(|row| ForeignSetting { key, treatment: row.treatment, detail: row.detail }));
            }
        }
        findings
    }

    /// Whether policies select the Service, and each of them lists `interface` in `spec.interfaces`.
    fn is_restricted_to(&self, interface: &str, name: &ObjectName, policies: &BTreeMap<String, Policy>) -> bool {
        let labels = self.selectable_labels(name);
        let selects = |policy: &&Policy| policy.load_balancer_ips && policy.service_selector.matches(&labels);
        let is_match = |text: &String| LinkPattern::parse(text).is_ok_and(|pattern| pattern.matches(interface));
        let mut selecting = policies.values().filter(selects).peekable();
        selecting.peek().is_some() && selecting.all(|policy| policy.interfaces.iter().any(is_match))
    }
}
