//! Checks that the files and directories which the developer documentation names exist.

use anyhow::{Context as _, Result, ensure};

use super::text_files;
use crate::workspace::Workspace;

const PAGES: [&str; 4] = ["ARCHITECTURE.md", "CONTRIBUTING.md", "tests/README.md", "xtask/README.md"];
/// The endings that mark a code span as a path.
const ENDINGS: [&str; 8] = ["/", ".rs", ".md", ".toml", ".json", ".txt", ".yaml", ".yml"];

/// Looks for each path in the checkout. A path may omit leading directories, and `src/`.
///
/// # Errors
/// Fails if a path matches nothing, a page names none, or the checkout cannot be read.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let files = text_files(workspace.root())?;
    for name in PAGES {
        let (_, page) = files.iter().find(|(path, _)| path == name).with_context(|| format!("{name} is missing"))?;
        ensure!(paths(page).next().is_some(), "{name} names no paths");
        let missing: Vec<&str> =
            paths(page).filter(|path| !files.iter().any(|(file, _)| matches(path, file))).collect();
        ensure!(missing.is_empty(), "{name} names paths that do not exist: {missing:?}");
    }
    Ok(())
}

/// Returns the code spans that are paths in the repository.
fn paths(page: &str) -> impl Iterator<Item = &str> {
    page.lines().flat_map(|line| line.split('`').skip(1).step_by(2)).filter(|span| is_path(span))
}

fn is_path(span: &str) -> bool {
    span.starts_with(|first: char| first.is_ascii_alphabetic())
        && span.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c))
        && ENDINGS.iter().any(|ending| span.ends_with(ending))
        && !span.starts_with("target/")
}

/// Whether `path` names `file` or one of its directories.
fn matches(path: &str, file: &str) -> bool {
    let (path, file) = (format!("/{path}"), format!("/{file}"));
    let forms = [file.replace("/src/", "/"), file];
    forms.iter().any(|file| if path.ends_with('/') { file.contains(&path) } else { file.ends_with(&path) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_relative_paths_in_code_spans_are_checked() {
        let page = "`a/b.rs`, c.rs, `d/`, `/healthz`, `target/book/`, `cargo test x.rs` and `announcer.dev/lb`";
        assert_eq!(paths(page).collect::<Vec<_>>(), ["a/b.rs", "d/"]);
    }

    #[test]
    fn path_matches_whole_components() {
        let file = "announcer/core/src/ipam/ranges.rs";
        assert!(["core/ipam/", "core/src/", "ipam/ranges.rs", file].iter().all(|path| matches(path, file)));
        assert!(!["node/ipam/", "pam/", "ranges/", "core/ranges.rs"].iter().any(|path| matches(path, file)));
    }
}
