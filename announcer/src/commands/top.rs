//! `announcer top`: shows live traffic rates per VIP.

use std::io::{BufRead, BufReader};

use announcer_cli::top::TopOptions;
use anyhow::Context;

use super::query;
use crate::{
    config::PathFlags,
    observe::control::{self, path},
};

#[derive(Debug, clap::Args)]
pub(super) struct TopQuery {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    options: TopOptions,
}

impl TopQuery {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let socket = self.paths.load()?.control_socket();
        let stream = control::stream(&socket, &format!("{}/{}", path::TOP, self.options.interval))?;
        let mut lines = BufReader::new(stream).lines();
        for _ in 0..self.options.updates() {
            let line = lines.next().context(
                "the agent stopped sending traffic statistics; it may have exited or may be overloaded. Check the \
                 agent's log",
            )?;
            let top = serde_json::from_str(&line.context("the agent's response is truncated")?).context(
                "cannot parse the agent's response: check that the agent and this command have the same version",
            )?;
            self.options.show(top)?;
            if query::is_abandoned() {
                break;
            }
        }
        Ok(())
    }
}
