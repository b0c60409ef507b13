//! Generates the reference page for the annotations and labels of other load balancers.

use announcer_core::state::foreign::{ANNOTATION_DOMAINS, LABEL_DOMAINS, Place, SETTINGS, Setting, Treatment, When};

use super::table;

const INTRODUCTION: &str = "\
What announcer does with each Service annotation and label of Cilium, MetalLB and kube-vip:

- **Honoured:** the setting keeps its effect. See [Annotations](annotations.md) for the values.
- **Passthrough:** only the node's proxy can apply the setting, so the Service uses
  [passthrough mode](../concepts/forwarding-modes.md). If the Service requests `announcer.dev/forwarding: dsr`, the
  setting is reported instead.
- **Reported:** the setting has no effect. The Service gets the condition `announcer.dev/SettingsIgnored` and a warning
  Event.
- **Status:** the other load balancer writes the key itself, so it is not reported.

`kubectl announcer migrate` lists the passthrough and reported settings before you migrate. Values are compared
case-insensitively, and a value that is not listed has no effect in the other load balancer either.";

fn code(words: &[&str]) -> String {
    let span = |word: &&str| if word.is_empty() { "empty".to_owned() } else { format!("`{word}`") };
    words.iter().map(span).collect::<Vec<_>>().join(", ")
}

fn row(setting: &Setting) -> [String; 4] {
    let place = if setting.place == Place::Label { "Label " } else { "" };
    let values = match setting.when {
        When::Always => "any".to_owned(),
        When::Is(values) => code(values),
        When::IsNot(values) => format!("any except {}", code(values)),
        When::With(key) => format!("any, with `{key}`"),
        When::Without(key) => format!("any, without `{key}`"),
        When::InterfaceNotInPolicy => "an interface that the Service's policies do not list".to_owned(),
    };
    let treatment = match setting.treatment {
        Treatment::Honoured => "Honoured",
        Treatment::Passthrough => "Passthrough",
        Treatment::ReportedInDsr => "Reported, except in passthrough mode",
        Treatment::Reported => "Reported",
        Treatment::Status => "Status",
    };
    [format!("{place}{}", code(setting.keys)), values, treatment.to_owned(), setting.detail.to_owned()]
}

pub(super) fn page() -> String {
    let section = |(product, settings): (&str, &[Setting])| {
        format!("## {product}\n\n{}", table(["Key", "Value", "Treatment", "Details"], settings.iter().map(row)))
    };
    format!(
        "{INTRODUCTION}\n\n{}## Unknown keys\n\nOther keys are reported if they are in one of these domains or their \
         subdomains:\n\n- Annotations: {}\n- Labels: {}",
        SETTINGS.map(section).concat(),
        code(&ANNOTATION_DOMAINS),
        code(&LABEL_DOMAINS),
    )
}
