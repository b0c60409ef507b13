//! Regular expressions for interface names, used in flags and policies.

use regex::{Regex, RegexBuilder};

/// An anchored regular expression for interface names: `eth.*` matches `eth0` but not `veth0`.
#[derive(Debug, Clone)]
pub struct LinkPattern {
    text: String,
    regex: Regex,
}

/// The error for a regular expression that is invalid or too large.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{text:?} is not a valid regular expression for interface names ({reason}); use a pattern such as \"eth[0-9]+\""
)]
pub struct PatternError {
    pub text: String,
    pub reason: String,
}

/// Maximum size of a compiled expression in bytes. Ample for interface names, which have at most 15 characters.
const SIZE_LIMIT: usize = 64 << 10;

impl PartialEq for LinkPattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for LinkPattern {}

impl LinkPattern {
    /// Compiles `text` as an anchored regular expression.
    ///
    /// # Errors
    /// Returns [`PatternError`] if the syntax is invalid or the compiled expression would be too large.
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        let compile = |expression: &str| {
            RegexBuilder::new(expression)
                .size_limit(SIZE_LIMIT)
                .dfa_size_limit(SIZE_LIMIT)
                .build()
                .map_err(|error| PatternError { text: text.to_owned(), reason: last_line(&error.to_string()) })
        };
        // Compile the text by itself first: "a)|(b" is invalid, but would be valid inside the anchored group.
        compile(text)?;
        Ok(Self { text: text.to_owned(), regex: compile(&format!("^(?:{text})$"))? })
    }

    #[must_use]
    pub fn matches(&self, link: &str) -> bool {
        self.regex.is_match(link)
    }

    /// Returns the original expression text.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }
}

/// Returns the last line of a regex error, which holds the description. The preceding lines only show the error's
/// position.
fn last_line(message: &str) -> String {
    message.lines().last().unwrap_or(message).trim().trim_start_matches("error: ").to_owned()
}

#[cfg(test)]
mod tests {
    use super::LinkPattern;

    #[test]
    fn pattern_must_match_whole_interface_name() {
        let pattern = LinkPattern::parse("eth[0-9]|bond0").unwrap();
        assert!(pattern.matches("eth1") && pattern.matches("bond0"));
        assert!(!pattern.matches("veth1") && !pattern.matches("eth10") && !pattern.matches("bond0.5"));
    }

    #[test]
    fn invalid_or_oversized_pattern_is_rejected() {
        let error = LinkPattern::parse("eth[0-").unwrap_err().to_string();
        assert!(error.contains("eth[0-") && error.contains("unclosed"), "{error}");
        assert!(LinkPattern::parse("(((a{100}){100}){100})").is_err());
        assert!(LinkPattern::parse("a)|(b").is_err());
    }
}
