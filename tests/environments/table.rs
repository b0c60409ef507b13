//! Writes what was shown in each environment into the docs.

use std::{collections::BTreeMap, fmt::Write, fs, path::Path};

use anyhow::Context;

use super::{
    ENVIRONMENTS,
    main_cases::{MAIN_CASES, case_name},
};

const INTRODUCTION: &str = "# Environments

Surroundings in which the main cases are shown, each a stand-in for what somebody's nodes have. `cargo xtask test environments` writes
this file. Each case holds 1,000 open connections. \"0.2 s\" means: they all survived, and new connections failed for 0.2 s.

Some surroundings need a kernel of their own, so `cargo xtask test vm` has them: AppArmor's default profile for containers, a card that
takes VLAN tags off, Talos' kernel settings. Where Cilium balances in XDP (`loadBalancer.acceleration`), clients' addresses and held
connections are in Cilium's hands; announcer then only announces, and `announcer status` names the setting.

";

/// Writes `ENVIRONMENTS.md`. `results`: the cases that ran, by their names, with what they said; None for a failure. The file keeps what it says
/// of the others.
///
/// # Errors
/// The file cannot be written.
pub(crate) fn write(results: &BTreeMap<String, Option<String>>) -> anyhow::Result<()> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("ENVIRONMENTS.md");
    let before = fs::read_to_string(&path).unwrap_or_default();
    fs::write(&path, text(results, &before)?).with_context(|| format!("writing {}", path.display()))
}

/// The cells of a table by the names of their cases.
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
    writeln!(text, "| environment | what it is like | {} |", head.join(" | "))?;
    writeln!(text, "|{}", " --- |".repeat(head.len() + 2))?;
    for environment in ENVIRONMENTS {
        let cell = |what: &&str| match results.get(&case_name(environment.name, what)) {
            None => before.get(&case_name(environment.name, what)).map_or("not run", String::as_str),
            Some(None) => "**no**",
            Some(Some(notes)) if notes.is_empty() => "yes",
            Some(Some(notes)) => notes,
        };
        let cells: Vec<&str> = head.iter().map(cell).collect();
        writeln!(text, "| {} | {} | {} |", environment.name, environment.like, cells.join(" | "))?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_told_from_a_case_that_did_not_run() {
        let name = |case: usize| case_name("Cilium", MAIN_CASES[case].0);
        let results = [(name(0), Some(String::new())), (name(1), Some("0.2 s".to_owned())), (name(2), None)];
        let first = text(&results.into(), "").unwrap();
        let row = |text: &str| text.lines().find(|line| line.starts_with("| Cilium |")).map(str::to_owned).unwrap();
        assert!(row(&first).ends_with("| yes | 0.2 s | **no** | not run | not run | not run |"), "{first}");
        let second = text(&[(name(2), Some(String::new()))].into(), &first).unwrap();
        assert!(row(&second).ends_with("| yes | 0.2 s | yes | not run | not run | not run |"), "{second}");
    }
}
