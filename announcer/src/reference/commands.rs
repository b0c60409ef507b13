//! Generates the reference pages for flags and commands from the command-line definition.

use clap::{Arg, Command, CommandFactory};

use super::table;
use crate::cli::Cli;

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
    let intro = "Run these commands as `kubectl announcer COMMAND`, or as `announcer COMMAND` in an agent's pod. The \
                 plugin adds `connectivity test` and `ui`; see `kubectl announcer --help`. For `announcer agent`, see \
                 [Agent flags](flags.md).\n\n";
    let cli = Cli::command();
    let commands = cli.get_subcommands().filter(|command| command.get_name() != "agent");
    intro.to_owned() + &commands.map(|command| section("announcer", command)).collect::<String>()
}

fn section(parent: &str, command: &Command) -> String {
    if command.is_hide_set() {
        return String::new();
    }
    let name = format!("{parent} {}", command.get_name());
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
    let after = command.get_after_help().map(|text| format!("```text\n{text}\n```\n\n")).unwrap_or_default();
    let subcommands: String = command.get_subcommands().map(|subcommand| section(&name, subcommand)).collect();
    format!("## {name}\n\n{}.\n\n{}{after}{subcommands}", about.trim_end_matches('.'), arguments(command))
}

fn arguments(command: &Command) -> String {
    let row = |argument: &Arg| {
        let placeholder = argument.get_value_names().and_then(|names| names.first()).map(ToString::to_string);
        let choices: Vec<String> =
            argument.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
        let value = if choices.is_empty() { placeholder.unwrap_or_default() } else { choices.join("|") };
        let syntax = match argument.get_long() {
            Some(long) if argument.get_action().takes_values() => format!("`--{long} {value}`"),
            Some(long) => format!("`--{long}`"),
            None => format!("`{value}`"),
        };
        let variable = argument.get_env().map(|name| format!("`{}`", name.display())).unwrap_or_default();
        let help = argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default();
        let defaults = argument.get_default_values().iter().map(|value| format!(" [default: {}]", value.display()));
        [syntax, variable, help + &defaults.collect::<String>()]
    };
    table(["Argument", "Variable", "Description"], command.get_arguments().filter(|one| !one.is_hide_set()).map(row))
}
