//! A choice of one value in each dimension, and the lab that it describes.

use std::{fmt, str::FromStr};

use anyhow::{Context, ensure};

use super::dimensions::{DIMENSIONS, Guard, Value, conflict};
use crate::support::{cluster::Cluster, lab::Node};

/// The name of the combination that has the default in every dimension.
const PLAIN: &str = "plain";

/// A value for each dimension. As text, it lists the values that are not defaults, such as `routed-node,ipv6`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Combination([&'static Value; DIMENSIONS.len()]);

impl Combination {
    /// Combines `values` with the defaults of the other dimensions.
    pub(super) fn of(values: &[Value]) -> Self {
        Self(DIMENSIONS.map(|dimension| dimension.iter().find(|value| values.contains(value)).unwrap_or(&dimension[0])))
    }

    pub(super) fn has(self, value: Value) -> bool {
        self.0.contains(&&value)
    }

    /// Sets the agents' flags, and sets up everything that outlives a node's reboot.
    pub(super) fn prepare(self, cluster: &mut Cluster) -> anyhow::Result<()> {
        cluster.set_flags(self.0.map(|value| value.flags).concat().leak())?;
        self.0
            .iter()
            .try_for_each(|value| (value.prepare)(cluster).with_context(|| format!("preparing {}", value.name)))
    }

    /// Sets up a node that has booted, and its pods.
    pub(super) fn set_up(self, cluster: &Cluster, node: &Node) -> anyhow::Result<Vec<Guard>> {
        let set_up = |value: &Value| {
            (value.set_up)(cluster, node).with_context(|| format!("setting up {} on {}", value.name, node.name))
        };
        self.0.into_iter().map(set_up).collect()
    }
}

impl fmt::Display for Combination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plain = Self::of(&[]);
        let names: Vec<_> = self.0.into_iter().filter(|&&value| !plain.has(value)).map(|value| value.name).collect();
        if names.is_empty() { f.write_str(PLAIN) } else { f.write_str(&names.join(",")) }
    }
}

impl FromStr for Combination {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let mut values: Vec<Value> = Vec::new();
        for name in text.split(',').filter(|name| *name != PLAIN) {
            let value = DIMENSIONS.into_iter().flatten().find(|value| value.name == name);
            let value =
                *value.with_context(|| format!("unknown value {name}; tests/networks/ENVIRONMENTS.md lists them"))?;
            for other in &values {
                ensure!(!conflict(value, *other), "{name} cannot be combined with {}", other.name);
            }
            values.push(value);
        }
        Ok(Self::of(&values))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_lists_values_that_are_not_defaults() {
        for (text, printed) in [("ipv6,tc,routed-node", "routed-node,ipv6"), ("ipv4", "plain"), ("plain", "plain")] {
            assert_eq!(text.parse::<Combination>().unwrap().to_string(), printed);
        }
    }

    #[test]
    fn unknown_and_conflicting_values_are_rejected() {
        for text in ["ipv5", "ipv4,ipv6", "wifi-bridge,ipv6"] {
            assert!(text.parse::<Combination>().is_err(), "{text}");
        }
    }
}
