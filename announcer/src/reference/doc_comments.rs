//! Reference tables whose descriptions are doc comments in the source.

use announcer_core::names::FAILOVER_ANNOTATION;

use super::table;

const NAMES: &str = include_str!("../../core/src/names.rs");

/// Returns each doc comment in `source` with the declaration that follows it, up to `terminator`.
fn documented(source: &str, terminator: char) -> Vec<(String, String)> {
    let (mut items, mut comment, mut declaration) = (Vec::new(), String::new(), String::new());
    for line in source.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            if !std::mem::take(&mut declaration).is_empty() {
                comment.clear();
            }
            comment += text;
        } else if !comment.is_empty() {
            declaration += line;
            if line.ends_with(terminator) {
                items.push((std::mem::take(&mut comment), std::mem::take(&mut declaration)));
            }
        }
    }
    items
}

/// Returns the string literals in a Rust declaration as comma-separated Markdown code spans.
fn literals(declaration: &str) -> String {
    declaration.split('"').skip(1).step_by(2).map(|text| format!("`{text}`")).collect::<Vec<_>>().join(", ")
}

/// Replaces rustdoc links with plain code spans.
fn without_links(comment: &str) -> String {
    let mut parts = comment.split("](");
    let first = parts.next().unwrap_or_default().to_owned();
    let rest = parts.map(|part| part.split_once(')').map_or(part, |(_, after)| after));
    rest.fold(first, |text, part| text + part).replace("[`", "`").replace("`]", "`")
}

/// Returns the values of the string constants in `names.rs`.
pub(super) fn api_names() -> Vec<&'static str> {
    let values = NAMES.split("const ").skip(1).filter_map(|rest| Some(rest.split_once('=')?.1.split_once(';')?.0));
    values.flat_map(|value| value.split('"').skip(1).step_by(2)).collect()
}

pub(super) fn annotations() -> String {
    let items = documented(NAMES, ';');
    let constants: Vec<(&str, String, &String)> = items
        .iter()
        .filter_map(|(comment, declaration)| {
            Some((declaration.strip_prefix("pub const ")?.split(':').next()?, literals(declaration), comment))
        })
        .collect();
    let rows = constants.iter().filter(|(name, ..)| name.contains("_ANNOTATION")).map(|(_, keys, comment)| {
        let resolve = |text: String, (name, value, _): &(&str, String, _)| text.replace(&format!("`{name}`"), value);
        [keys.clone(), constants.iter().fold(without_links(comment), resolve)]
    });
    let (on_events, others): (Vec<_>, Vec<_>) = rows.partition(|[keys, _]| keys.contains(FAILOVER_ANNOTATION));
    let (on_leases, on_services): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|[_, comment]| comment.contains(" Lease"));
    assert!(on_leases.len() > 3 && on_services.len() > 10, "the layout of names.rs has changed");
    format!(
        "## Services\n\n{}## Leases\n\nannouncer writes these annotations on its own Leases. Do not edit them.\n\n{}\
         ## Events\n\n{}",
        table(["Annotation", "Description"], on_services),
        table(["Annotation", "Description"], on_leases),
        table(["Annotation", "Description"], on_events)
    )
}

/// Renders a Markdown table of the variants of the enum `name` in `source`. Omits `Unknown`, which is a placeholder for
/// variants added in later versions of announcer.
pub(super) fn variants(source: &str, name: &str) -> String {
    let body = source.split_once(&format!("pub enum {name} {{")).unwrap().1.split_once("\n}").unwrap().0;
    let rows = documented(body, ',')
        .into_iter()
        .filter(|(_, variant)| !variant.ends_with("Unknown,") && !variant.ends_with("(ProblemKind),"));
    table(
        ["Name", "Meaning"],
        rows.map(|(comment, variant)| [format!("`{}`", variant.trim_end_matches(',')), without_links(&comment)]),
    )
}

/// Renders a Markdown table of the values of the `outcome` label of `announcer_packets_total`.
pub(super) fn outcomes() -> String {
    let source = include_str!("../../../announcer-ebpf/src/abi/outcome.rs");
    let items = documented(source.split_once("\noutcomes! {").unwrap().1.split_once("\n}").unwrap().0, ',');
    assert_eq!(items.len(), announcer_ebpf::abi::Outcome::ALL.len(), "every outcome needs a doc comment");
    table(["Outcome", "Meaning"], items.iter().map(|(comment, variant)| [literals(variant), without_links(comment)]))
}
