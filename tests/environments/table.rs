//! Writes the results for each environment to `ENVIRONMENTS.md`.

use std::{collections::BTreeMap, fmt::Write, fs, path::Path};

use anyhow::Context;

use super::{
    ENVIRONMENTS,
    main_cases::{MAIN_CASES, case_name},
};

const INTRODUCTION: &str = "# Test environments

The main test cases run in each of these environments, which simulate real-world node and network setups.
`cargo xtask test environments` generates this file. The failure, restart and upgrade cases hold 1,000 open connections.
\"0.2 s\" means that they survived, and that new connections failed for 0.2 s.

Environments that need their own kernel are in `cargo xtask test vm`: the default AppArmor profile for containers, a NIC
that strips VLAN tags, and Talos kernel settings. If Cilium load-balances in XDP (`loadBalancer.acceleration`), source IP
preservation and connection survival depend on Cilium. announcer then only announces the VIPs, and `announcer status`
reports the setting.

";

/// Writes `ENVIRONMENTS.md`.
///
/// `results` has an entry for each test case that ran, keyed by the name of the case. The value is the case's notes if
/// it passed, or `None` if it failed. Table cells for cases that did not run keep their previous values.
///
/// # Errors
/// Fails if the file cannot be written.
pub(crate) fn write(results: &BTreeMap<String, Option<String>>) -> anyhow::Result<()> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("ENVIRONMENTS.md");
    let before = fs::read_to_string(&path).unwrap_or_default();
    fs::write(&path, text(results, &before)?).with_context(|| format!("writing {}", path.display()))
}

/// Parses the results table in `ENVIRONMENTS.md`, and returns its cells keyed by test case name.
fn cells(text: &str) -> BTreeMap<String, String> {
    let lines = text.lines().filter_map(|line| line.strip_prefix("| "));
    let mut rows = lines.map(|row| row.trim_end_matches(" |").split(" | ").collect::<Vec<_>>());
    let head = rows.next().unwrap_or_default();
    let mut cells = BTreeMap::new();
    for row in rows {
        cells.extend(head.iter().zip(&row).map(|(what, cell)| (case_name(row[0], what), (*cell).to_owned())));
    }
    cells
}

fn text(results: &BTreeMap<String, Option<String>>, before: &str) -> anyhow::Result<String> {
    let before = cells(before);
    let mut text = INTRODUCTION.to_owned();
    let head: Vec<&str> = MAIN_CASES.iter().map(|(what, _)| *what).collect();
    writeln!(text, "| environment | description | {} |", head.join(" | "))?;
    writeln!(text, "|{}", " --- |".repeat(head.len() + 2))?;
    for environment in ENVIRONMENTS {
        let cell = |what: &&str| match results.get(&case_name(environment.name, what)) {
            None => before.get(&case_name(environment.name, what)).map_or("not run", String::as_str),
            Some(None) => "**no**",
            Some(Some(notes)) if notes.is_empty() => "yes",
            Some(Some(notes)) => notes,
        };
        let cells: Vec<&str> = head.iter().map(cell).collect();
        writeln!(text, "| {} | {} | {} |", environment.name, environment.description, cells.join(" | "))?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_table_distinguishes_failed_cases_from_cases_not_run() {
        let name = |case: usize| case_name("Cilium", MAIN_CASES[case].0);
        let results = [(name(0), Some(String::new())), (name(1), Some("0.2 s".to_owned())), (name(2), None)];
        let first = text(&results.into(), "").unwrap();
        let row = |text: &str| text.lines().find(|line| line.starts_with("| Cilium |")).map(str::to_owned).unwrap();
        assert!(row(&first).ends_with("| yes | 0.2 s | **no** | not run | not run | not run | not run |"), "{first}");
        let second = text(&[(name(2), Some(String::new()))].into(), &first).unwrap();
        assert!(row(&second).ends_with("| yes | 0.2 s | yes | not run | not run | not run | not run |"), "{second}");
    }
}
