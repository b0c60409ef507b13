//! The nodes on which Cilium serves a Service.
//!
//! Source: Cilium 1.19.4, `CheckServiceNodeExposure` in `pkg/loadbalancer/reflectors/conversions.go`.

use crate::state::{Operator, Requirement, Selector, Service};

/// Restricts a Service to the nodes that have a label with the same key and value.
pub(super) const NODE: &str = "service.cilium.io/node";
/// Restricts a Service to the nodes that match a label selector. It takes precedence over [`NODE`].
pub(super) const NODE_SELECTOR: &str = "service.cilium.io/node-selector";

/// Maximum length in bytes of a selector that is parsed. It bounds the time that a Service adds to an election.
const MAX_SELECTOR_BYTES: usize = 4_096;

impl Service {
    /// Returns the selector for the nodes on which Cilium serves the Service, or `None` if it does on all nodes. As in
    /// Cilium, a selector that cannot be parsed selects all nodes.
    #[must_use]
    pub fn cilium_node_selector(&self) -> Option<Selector> {
        if let Some(text) = self.annotations.get(NODE_SELECTOR) {
            return Some(text.as_str()).filter(|text| text.len() <= MAX_SELECTOR_BYTES).and_then(parse);
        }
        let match_labels = [(NODE.to_owned(), self.annotations.get(NODE)?.clone())].into();
        Some(Selector { match_labels, expressions: Vec::new() })
    }
}

/// Parses a label selector in the syntax of `kubectl --selector`, except for the operators `<` and `>`.
fn parse(text: &str) -> Option<Selector> {
    let mut is_in_set = false;
    let is_separator = |character: char| {
        is_in_set = character == '(' || is_in_set && character != ')';
        character == ',' && !is_in_set
    };
    let expressions = text.split(is_separator).map(requirement).collect::<Option<_>>()?;
    Some(Selector { expressions, ..Selector::default() })
}

fn requirement(text: &str) -> Option<Requirement> {
    let (key, operator, values) = if let Some((head, set)) = text.split_once('(') {
        let (key, operator) = match head.trim().rsplit_once(char::is_whitespace)? {
            (key, "in") => (key, Operator::In),
            (key, "notin") => (key, Operator::NotIn),
            _ => return None,
        };
        (key, operator, set.trim_end().strip_suffix(')')?.split(',').collect())
    } else if let Some((key, value)) = text.split_once("!=") {
        (key, Operator::NotIn, vec![value])
    } else if let Some((key, value)) = text.split_once("==").or_else(|| text.split_once('=')) {
        (key, Operator::In, vec![value])
    } else if let Some(key) = text.trim_start().strip_prefix('!') {
        (key, Operator::DoesNotExist, Vec::new())
    } else {
        (text, Operator::Exists, Vec::new())
    };
    let word = |text: &str| {
        let text = text.trim();
        text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c)).then(|| text.to_owned())
    };
    let key = word(key).filter(|key| !key.is_empty())?;
    Some(Requirement { key, operator, values: values.into_iter().map(word).collect::<Option<_>>()? })
}
