//! Generates the pages in docs/reference from the code, and checks that the committed pages are current and
//! that the stable interfaces have not changed incompatibly.

mod commands;
mod contract;
mod crds;
mod doc_comments;
mod foreign_settings;
mod metrics;
mod pages;
mod stability;

use self::pages::{assert_current, table};

#[test]
fn crd_reference_page_is_up_to_date() {
    assert_current("crds.md", "Custom resources", &crds::page());
}

#[test]
fn annotation_reference_page_is_up_to_date() {
    assert_current("annotations.md", "Annotations", &doc_comments::annotations());
}

#[test]
fn foreign_settings_reference_page_is_up_to_date() {
    assert_current("foreign-annotations.md", "Annotations of other load balancers", &foreign_settings::page());
}

#[test]
fn flag_reference_page_is_up_to_date() {
    assert_current("flags.md", "Agent flags", &commands::flags_page());
}

#[test]
fn cli_reference_page_is_up_to_date() {
    assert_current("cli.md", "Command line", &commands::cli_page());
}

#[test]
fn commands_in_documentation_are_accepted_by_cli_parser() {
    let tried = pages::assert_documented_commands_parse::<crate::commands::Cli>("announcer");
    assert!(tried > 0, "no commands were found");
}

#[test]
fn metric_reference_page_is_up_to_date() {
    assert_current("metrics.md", "Metrics", &metrics::page());
}

#[test]
fn reason_reference_page_is_up_to_date() {
    let intro =
        "The `reason` of an Event or a [condition](conditions.md). Scripts can rely on reasons; messages may change.";
    let page = format!(
        "{intro}\n\n{}## Problem kinds\n\nThe `kind` of a problem in `announcer status --output json`. Conditions, \
         Events and `explain` use the same name as their `reason` for that fault.\n\n{}\
         ## Reasons in explain\n\nThe `reason` of a finding in `announcer explain --output json`.\n\n{}",
        doc_comments::variants(include_str!("../../core/src/status_reason.rs"), "StatusReason"),
        doc_comments::variants(include_str!("../../core/src/problem.rs"), "ProblemKind"),
        doc_comments::variants(include_str!("../../core/src/explain/reason.rs"), "Reason"),
    );
    assert_current("reasons.md", "Reasons", &page);
}
