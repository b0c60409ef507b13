//! Generates the plugin's reference page, and checks the plugin's commands in the documentation.

#[path = "../../../src/reference/contract.rs"]
mod contract;
#[path = "../../../src/reference/pages.rs"]
mod pages;

use clap::CommandFactory;

use crate::Cli;

const PROGRAM: &str = "kubectl announcer";

#[test]
fn plugin_reference_page_is_up_to_date() {
    let cli = Cli::command();
    let commands: String = cli.get_subcommands().map(|command| pages::section(PROGRAM, command)).collect();
    let body = format!(
        "For the permissions that each command needs, see [Grant access to the \
         CLI](../guides/operations.md#grant-access-to-the-cli). These flags are accepted before or after any \
         command:\n\n{}{commands}",
        pages::arguments(&cli)
    );
    pages::assert_current("plugin.md", "kubectl plugin", &body);
}

#[test]
fn commands_in_documentation_are_accepted_by_plugin_parser() {
    let tried = pages::assert_documented_commands_parse::<Cli>(PROGRAM);
    assert!(tried > 20, "only {tried} commands were found");
}

#[test]
fn plugin_flags_are_compatible() {
    let mut contract = contract::Contract::default();
    contract.add_command(PROGRAM, &Cli::command());
    contract.assert_compatible("plugin.txt");
}

#[test]
fn clap_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn help_of_every_command_fits_80_columns() {
    let mut root = Cli::command();
    root.build();
    let mut commands = vec![root];
    while let Some(mut command) = commands.pop() {
        for help in [command.render_help().to_string(), command.render_long_help().to_string()] {
            assert!(help.lines().all(|line| line.chars().count() <= 80), "{help}");
        }
        commands.extend(command.get_subcommands().cloned());
    }
}
