//! Limits the length of the documentation. Words are counted as by `wc -w`, including code and tables.

use anyhow::{Result, ensure};

use super::text_files;
use crate::workspace::Workspace;

/// Maximum number of words in all pages outside [`NOT_USER_PAGES`].
const MAX_TOTAL_WORDS: usize = 25_000;
/// Maximum number of words in one concept page.
const MAX_CONCEPT_WORDS: usize = 1_200;
/// Maximum number of words in all pages in [`INTERNALS`].
const MAX_INTERNALS_WORDS: usize = 22_000;
/// The directory of the section Internals, without the design records.
const INTERNALS: &str = "docs/internals/";
/// The directories of the sections Reference and Internals.
const NOT_USER_PAGES: [&str; 3] = ["docs/reference/", INTERNALS, "docs/design/"];

/// Checks the word limits.
///
/// # Errors
/// Fails if a limit is exceeded, or the checkout cannot be read.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let files = text_files(workspace.root())?;
    check_user_pages(&files)?;
    check_internals(&files)
}

fn check_user_pages(files: &[(String, String)]) -> Result<()> {
    const REMEDY: &str = "move details to docs/internals";
    let is_user_page = |path: &str| {
        path.starts_with("docs/")
            && path.ends_with(".md")
            && !NOT_USER_PAGES.iter().any(|prefix| path.starts_with(prefix))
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

fn check_internals(files: &[(String, String)]) -> Result<()> {
    const REMEDY: &str = "remove repetition, or move details for maintainers to doc comments";
    let pages = files.iter().filter(|(path, _)| path.starts_with(INTERNALS) && path.ends_with(".md"));
    let total: usize = pages.map(|(_, text)| text.split_whitespace().count()).sum();
    ensure!(total <= MAX_INTERNALS_WORDS, "{INTERNALS} has {total} words, more than {MAX_INTERNALS_WORDS}; {REMEDY}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    fn files(pages: &[(&str, usize)]) -> Vec<(String, String)> {
        pages.iter().map(|&(path, words)| (path.to_owned(), "word ".repeat(words))).collect()
    }

    #[rstest]
    #[case::at_both_limits(&[("docs/concepts/a.md", 1_200), ("docs/b.md", 23_800)], true)]
    #[case::long_concept(&[("docs/concepts/a.md", 1_201)], false)]
    #[case::long_total(&[("docs/concepts/a.md", 1_200), ("docs/b.md", 23_801)], false)]
    #[case::other_files(&[("docs/internals/a.md", 30_000), ("docs/a.svg", 30_000), ("a.md", 30_000)], true)]
    fn word_limits_apply_only_to_user_pages(#[case] pages: &[(&str, usize)], #[case] passes: bool) {
        assert_eq!(check_user_pages(&files(pages)).is_ok(), passes);
    }

    #[rstest]
    #[case::at_limit(&[("docs/internals/a.md", 20_000), ("docs/internals/b.md", 2_000)], true)]
    #[case::long_total(&[("docs/internals/a.md", 20_000), ("docs/internals/b.md", 2_001)], false)]
    #[case::other_files(&[("docs/design/a.md", 30_000), ("docs/internals/a.svg", 30_000), ("docs/a.md", 30_000)], true)]
    fn internals_limit_applies_to_sum_of_internals_pages(#[case] pages: &[(&str, usize)], #[case] passes: bool) {
        assert_eq!(check_internals(&files(pages)).is_ok(), passes);
    }
}
