//! Checks that the tests which the threat model names exist.

use anyhow::{Context as _, Result, ensure};

use super::text_files;
use crate::workspace::Workspace;

const PAGE: &str = "docs/internals/threat-model.md";

/// Looks for each named test in the Rust sources, as a function or as the name of a case.
///
/// # Errors
/// Fails if a test is missing, the page names none, or the checkout cannot be read.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let files = text_files(workspace.root())?;
    let (_, page) = files.iter().find(|(path, _)| path == PAGE).with_context(|| format!("{PAGE} is missing"))?;
    ensure!(names(page).next().is_some(), "{PAGE} names no tests");
    let exists = |name: &str| {
        let (function, case) = (format!("fn {name}("), format!("\"{name}\""));
        files.iter().any(|(path, text)| path.ends_with(".rs") && (text.contains(&function) || text.contains(&case)))
    };
    let missing: Vec<&str> = names(page).filter(|name| !exists(name)).collect();
    ensure!(missing.is_empty(), "{PAGE} names tests that do not exist: {missing:?}");
    Ok(())
}

/// Returns the code spans in the last column of each table whose last column is `Test`.
fn names(page: &str) -> impl Iterator<Item = &str> {
    let rows = page.split("| Test |\n").skip(1).flat_map(|table| table.lines().take_while(|row| row.starts_with('|')));
    rows.filter_map(|row| row.rsplit('|').nth(1)).flat_map(|cell| cell.split('`').skip(1).step_by(2))
}
