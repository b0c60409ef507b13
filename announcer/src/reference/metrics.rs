//! Generates the reference page for metrics from sample output in the OpenMetrics text format.

use super::{doc_comments, table};
use crate::observe::metrics::tests::sample_exposition;

/// Returns the name, type, labels and description of each metric, in Markdown.
pub(super) fn rows() -> Vec<[String; 4]> {
    let exposition = sample_exposition();
    let row = |family: &str| {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
        let sample = lines.find(|line| !line.starts_with('#')).unwrap_or_else(|| panic!("{name} has no sample"));
        let labels = sample.split('"').step_by(2).filter_map(|part| part.strip_suffix('=')?.rsplit(['{', ',']).next());
        let labels: Vec<String> = labels.map(|label| format!("`{label}`")).collect();
        let suffix = match kind {
            "counter" => "_total",
            "info" => "_info",
            _ => "",
        };
        [format!("`{name}{suffix}`"), kind.to_owned(), labels.join(", "), help.to_owned()]
    };
    let mut rows: Vec<_> = exposition.split("# HELP ").skip(1).map(row).collect();
    rows.sort();
    rows
}

pub(super) fn page() -> String {
    format!(
        "Each agent serves these metrics at `/metrics`. See [Monitoring](../guides/monitoring.md) for scraping and alerts.\n\n\
         {}## Packet outcomes\n\nThe values of the `outcome` label. `announcer monitor` prints the same names.\n\n{}",
        table(["Metric", "Type", "Labels", "Description"], rows()),
        doc_comments::outcomes()
    )
}
