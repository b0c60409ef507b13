//! The commands and output formats that `announcer` and `kubectl announcer` share.

pub mod cluster;
pub mod explain;
mod kubeconfig;
pub mod migrate;
mod objects;
pub mod pools;
pub mod render;
pub mod show;
pub mod style;
pub mod table;
pub mod top;

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Output {
    #[default]
    #[value(alias = "wide")]
    Table,
    Json,
    Yaml,
}
