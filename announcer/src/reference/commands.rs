//! Generates the reference pages for flags and commands from the command-line definition.

use clap::CommandFactory;

use super::pages::{arguments, section};
use crate::commands::Cli;

pub(super) fn flags_page() -> String {
    let cli = Cli::command();
    let agent = cli.find_subcommand("agent").unwrap();
    format!(
        "Configure `announcer agent` with flags, environment variables, or a YAML file (`--config`) whose keys are the \
         flag names. They take precedence in that order.\n\n{}",
        arguments(agent)
    )
}

pub(super) fn cli_page() -> String {
    let intro = "The commands of the agent's binary, which run on a node or in an agent's pod. From any other machine, use \
                 the [kubectl plugin](plugin.md). For `announcer agent`, see [Agent flags](flags.md).\n\n";
    let cli = Cli::command();
    let commands = cli.get_subcommands().filter(|command| command.get_name() != "agent");
    intro.to_owned() + &commands.map(|command| section("announcer", command)).collect::<String>()
}
