//! Rejects the phrases of `banned-phrases.txt` in comments, strings, identifiers, manifests and Markdown.

use anyhow::{Result, ensure};

use super::text_files;
use crate::workspace::Workspace;

const BANNED_PHRASES: &str = include_str!("banned-phrases.txt");

/// Path prefixes that the banned-phrase check skips: third-party text, and the files of the check itself.
const NOT_PROSE: [&str; 4] =
    ["LICENSE", "Cargo.lock", "xtask/src/lint/banned-phrases.txt", "xtask/src/lint/language.rs"];

/// Prints each banned phrase with its location and replacement.
///
/// # Errors
/// Fails if a banned phrase is found or the checkout cannot be read.
pub(super) fn check(workspace: &Workspace) -> Result<()> {
    let mut count = 0;
    for (path, text) in text_files(workspace.root())? {
        if NOT_PROSE.iter().any(|prefix| path.starts_with(prefix)) || path.ends_with(".sum") {
            continue;
        }
        for Hit { line, phrase, replacement } in find(&text) {
            eprintln!("{path}:{line}: instead of \"{phrase}\", write: {replacement}");
            count += 1;
        }
    }
    ensure!(count == 0, "found {count} banned phrases; see the style guide in CONTRIBUTING.md");
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
struct Hit {
    /// Line number of the first word, starting at 1.
    line: usize,
    phrase: &'static str,
    replacement: &'static str,
}

struct Word<'t> {
    text: &'t str,
    line: usize,
    /// Whether punctuation separates this word from the previous one, in which case a phrase cannot span both.
    follows_punctuation: bool,
}

/// Splits text into words. Underscores, line breaks and the comment markers at the start of a line count as spaces.
fn words(text: &str) -> Vec<Word<'_>> {
    let (mut words, mut follows_punctuation) = (Vec::new(), true);
    for (line, content) in (1..).zip(text.lines()) {
        let content = content.trim_start().trim_start_matches(['/', '!', '#']).trim_end_matches('\\');
        follows_punctuation |= content.trim().is_empty();
        let is_separator = |c: char| !c.is_alphanumeric() && c != '\'';
        for piece in content.split_inclusive(is_separator) {
            let text = piece.trim_end_matches(is_separator);
            if !text.is_empty() {
                words.push(Word { text, line, follows_punctuation: std::mem::take(&mut follows_punctuation) });
            }
            follows_punctuation |= !matches!(&piece[text.len()..], "" | " " | "_");
        }
    }
    words
}

fn find(text: &str) -> Vec<Hit> {
    let (words, lowercase) = (words(text), text.to_lowercase());
    let rules = BANNED_PHRASES.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(" => "));
    let mut hits = Vec::new();
    for (phrases, replacement) in rules {
        for pattern in phrases.split(", ") {
            let phrase = pattern.trim_start_matches('^');
            let wanted: Vec<&str> = phrase.split(' ').collect();
            // Skipping most phrases here keeps the check fast in a debug build.
            if !wanted.iter().all(|word| lowercase.contains(&word.to_lowercase())) {
                continue;
            }
            let is_match = |found: &&[Word<'_>]| {
                let is_same = |(word, wanted): (&Word<'_>, &&str)| {
                    word.text
                        .strip_suffix('\'')
                        .filter(|_| !wanted.ends_with('\''))
                        .unwrap_or(word.text)
                        .eq_ignore_ascii_case(wanted)
                };
                found.iter().zip(&wanted).all(is_same)
                    && !found[1..].iter().any(|word| word.follows_punctuation)
                    && (pattern == phrase || found[0].text.starts_with(char::is_uppercase))
            };
            hits.extend(words.windows(wanted.len()).filter(is_match).map(|found| Hit {
                line: found[0].line,
                phrase,
                replacement,
            }));
        }
    }
    hits.sort_by_key(|hit| hit.line);
    hits
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    #[rstest]
    #[case::comment("// Loads the programs.", &[(1, "the programs")])]
    #[case::across_lines("fn f() {}\n/// Loads the\n/// programs.", &[(2, "the programs")])]
    #[case::continued_string("\"it is made \\\n  packets\"", &[(1, "made packets")])]
    #[case::identifier("fn traffic_goes_on() {}\nconst PATIENCE: u8 = 1;", &[(1, "goes on"), (2, "patience")])]
    #[case::sentence_start("} else {\n// Else it fails.", &[(2, "else")])]
    #[case::part_of_word("recommend a warehouse", &[])]
    #[case::across_punctuation("Install Go. On Debian, use apt.", &[])]
    fn banned_phrase_check_matches_whole_words_and_reports_line_numbers(
        #[case] text: &str,
        #[case] expected: &[(usize, &str)],
    ) {
        let found: Vec<_> = find(text).iter().map(|hit| (hit.line, hit.phrase)).collect();
        assert_eq!(found, expected);
    }
}
