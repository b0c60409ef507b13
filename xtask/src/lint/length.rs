//! Limits the length of the user documentation. Words are counted as by `wc -w`, including code and tables.

use anyhow::{Result, ensure};

use super::text_files;
use crate::workspace::Workspace;

/// Maximum number of words in all pages outside [`UNLIMITED`].
const MAX_TOTAL_WORDS: usize = 25_000;
/// Maximum number of words in one concept page.
const MAX_CONCEPT_WORDS: usize = 1_200;
/// The directories of the sections Reference and Internals.
const UNLIMITED: [&str; 3] = ["docs/reference/", "docs/internals/", "docs/design/"];

/// Checks the word limits.
///
/// # Errors
/// Fails if a limit is exceeded, or the checkout cannot be read.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    check_files(&text_files(workspace.root())?)
}

fn check_files(files: &[(String, String)]) -> Result<()> {
    const REMEDY: &str = "move details to docs/internals";
    let is_user_page = |path: &str| {
        path.starts_with("docs/") && path.ends_with(".md") && !UNLIMITED.iter().any(|prefix| path.starts_with(prefix))
    };
    let mut total = 0;
    for (path, text) in files.iter().filter(|(path, _)| is_user_page(path)) {
        let words = text.split_whitespace().count();
        if path.starts_with("docs/concepts/") {
            ensure!(words <= MAX_CONCEPT_WORDS, "{path} has {words} words, more than {MAX_CONCEPT_WORDS}; {REMEDY}");
        }
        total += words;
    }
    ensure!(total <= MAX_TOTAL_WORDS, "the user pages have {total} words, more than {MAX_TOTAL_WORDS}; {REMEDY}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    #[rstest]
    #[case::at_both_limits(&[("docs/concepts/a.md", 1_200), ("docs/b.md", 23_800)], true)]
    #[case::long_concept(&[("docs/concepts/a.md", 1_201)], false)]
    #[case::long_total(&[("docs/concepts/a.md", 1_200), ("docs/b.md", 23_801)], false)]
    #[case::other_files(&[("docs/internals/a.md", 30_000), ("docs/a.svg", 30_000), ("a.md", 30_000)], true)]
    fn word_limits_apply_only_to_user_pages(#[case] pages: &[(&str, usize)], #[case] passes: bool) {
        let files: Vec<_> = pages.iter().map(|&(path, words)| (path.to_owned(), "word ".repeat(words))).collect();
        assert_eq!(check_files(&files).is_ok(), passes);
    }
}
