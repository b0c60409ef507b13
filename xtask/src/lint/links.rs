//! Checks the relative links in Markdown files, including their anchors. Links to other sites are not followed.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use super::text_files;
use crate::workspace::Workspace;

/// Path of the documentation site's table of contents.
const SUMMARY: &str = "docs/SUMMARY.md";

/// Prints each broken link, and each page that is missing from the site's navigation.
///
/// # Errors
/// Fails if a link is broken, a page is unlisted, or the checkout cannot be read.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let pages = text_files(workspace.root())?.into_iter().filter(|(path, _)| path.ends_with(".md")).collect();
    let faults = faults(&pages, |path| workspace.root().join(path).exists());
    faults.iter().for_each(|fault| eprintln!("{fault}"));
    ensure!(faults.is_empty(), "found {} broken or missing links", faults.len());
    Ok(())
}

/// Returns a message for each broken link and each page that is missing from the navigation.
///
/// `pages` maps each Markdown file's path to its text. `exists` checks whether a path that is not in `pages` exists.
fn faults(pages: &BTreeMap<String, String>, exists: impl Fn(&str) -> bool) -> Vec<String> {
    let mut faults = Vec::new();
    for (page, text) in pages {
        for link in links(text).filter(|link| !link.contains(':')) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = resolve(page, file);
            let fault = match pages.get(&target) {
                // The site contains only docs/.
                _ if page.starts_with("docs/") && !target.starts_with("docs/") => {
                    "points outside the documentation site"
                }
                None if !exists(&target) => "points to a file that does not exist",
                Some(text) if !anchor.is_empty() && !anchors(text).any(|found| found == anchor) => {
                    "points to a heading that does not exist"
                }
                _ => continue,
            };
            faults.push(format!("{page}: the link {link} {fault}"));
        }
        let is_listed = |summary: &String| links(summary).any(|link| resolve(SUMMARY, link) == *page);
        if page.starts_with("docs/") && page != SUMMARY && !pages.get(SUMMARY).is_some_and(is_listed) {
            faults.push(format!("{page} is not listed in {SUMMARY}"));
        }
    }
    faults
}

/// Returns the lines that are outside fenced code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        is_code ^= line.trim_start().starts_with("```");
        !is_code
    })
}

/// Returns the destinations of inline links and images.
fn links(text: &str) -> impl Iterator<Item = &str> {
    prose(text).flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split([')', ' ']).next())
}

/// Returns the anchors that GitHub and mdBook derive from the headings.
fn anchors(text: &str) -> impl Iterator<Item = String> {
    prose(text).filter(|line| line.starts_with('#')).map(|line| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
    })
}

/// Resolves `file`, a link relative to `page`, to a path relative to the repository root.
fn resolve(page: &str, file: &str) -> String {
    let mut parts: Vec<&str> = page.split('/').collect();
    if !file.is_empty() {
        parts.pop();
    }
    for part in file.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part != ".." || parts.pop().is_none() {
            parts.push(part);
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    #[rstest]
    #[case::page("[a](../a.md)", 0)]
    #[case::heading("[a](../a.md#bgp-and-ecmp)", 0)]
    #[case::own_heading("# Own\n[a](#own)", 0)]
    #[case::other_site("[a](https://example.com/x.md)", 0)]
    #[case::code_block("```\n[a](missing.md)\n```", 0)]
    #[case::missing_page("[a](a.md)", 1)]
    #[case::missing_heading("[a](../a.md#ecmp)", 1)]
    #[case::outside_site("[a](../../README.md)", 1)]
    fn markdown_link_check_reports_only_broken_links(#[case] text: &str, #[case] expected: usize) {
        let pages = [
            ("README.md", ""),
            (SUMMARY, "[a](a.md) [b](guides/b.md)"),
            ("docs/a.md", "## BGP and `ECMP`"),
            ("docs/guides/b.md", text),
        ];
        let pages = pages.map(|(path, text)| (path.to_owned(), text.to_owned())).into();
        assert_eq!(faults(&pages, |_| false).len(), expected);
    }

    #[test]
    fn link_check_reports_docs_page_missing_from_table_of_contents() {
        let pages = [SUMMARY, "docs/a.md"].map(|path| (path.to_owned(), String::new())).into();
        assert_eq!(faults(&pages, |_| false).len(), 1);
    }
}
