//! Shell completion, both as scripts and through kubectl.
//!
//! To complete `kubectl announcer WORDS`, kubectl runs `kubectl_complete-announcer WORDS`, where the last word is
//! incomplete or empty. That program prints one candidate per line, then a colon and one of Cobra's directives. It is a
//! link to this binary, or a script that runs `kubectl announcer __complete "$@"`.

use std::{ffi::OsString, path::Path, process::ExitCode, time::Duration};

use announcer_cli::show;
use announcer_kube::view;
use clap::{Arg, Command, CommandFactory, FromArgMatches};

use crate::{Cli, ClusterAccess};

/// Cobra's directives: complete file names if there is no candidate, or do not.
const COMPLETE_FILES: &str = ":0";
const NO_FILES: &str = ":4";
/// Maximum time for which a key press waits for the API server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The script completes `kubectl-announcer`. To complete `kubectl announcer`, enable kubectl's own \
                        completion, and link kubectl_complete-announcer to the plugin in a directory of your PATH."
)]
pub(crate) struct Args {
    /// Shell to print the script for
    shell: clap_complete::Shell,
}

impl Args {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "kubectl-announcer", &mut script);
        show::write(&String::from_utf8_lossy(&script)).map(|()| ExitCode::SUCCESS)
    }
}

/// Returns the words to complete if `arguments`, which begin with the program's name, are a request from kubectl.
pub(crate) fn requested_words(arguments: impl Iterator<Item = OsString>) -> Option<Vec<String>> {
    let arguments: Vec<_> = arguments.map(|word| word.to_string_lossy().into_owned()).collect();
    match &arguments[..] {
        [program, words @ ..] if Path::new(program).file_stem()? == "kubectl_complete-announcer" => {
            Some(words.to_vec())
        }
        [_, command, words @ ..] if command == "__complete" => Some(words.to_vec()),
        _ => None,
    }
}

/// Prints the candidates for the last of `words`.
pub(crate) async fn complete(words: &[String]) -> anyhow::Result<ExitCode> {
    let (partial, before) = words.split_last().map_or(("", words), |(last, before)| (last.as_str(), before));
    // In `--flag=value`, kubectl expects candidates for the value alone.
    let (before, partial) = match partial.split_once('=').filter(|_| partial.starts_with('-')) {
        Some((flag, value)) => ([before, &[flag.to_owned()]].concat(), value),
        None => (before.to_vec(), partial),
    };
    let expected = expected(&before, partial);
    let directive = if expected == Expected::File { COMPLETE_FILES } else { NO_FILES };
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, candidates(expected, &before, partial)).await;
    let mut lines = lookup.ok().flatten().unwrap_or_default();
    lines.retain(|line| line.starts_with(partial));
    lines.dedup();
    lines.push(directive.to_owned());
    show::write(&lines.join("\n")).map(|()| ExitCode::SUCCESS)
}

/// What the next word of a command line can be.
#[derive(Debug, PartialEq, Eq)]
enum Expected {
    OneOf(Vec<String>),
    File,
    Context,
    Namespace,
    Node,
    Service,
}

fn expected(before: &[String], partial: &str) -> Expected {
    let mut root = Cli::command();
    root.build();
    let (mut command, mut awaiting_value) = (&root, None);
    for word in before {
        if awaiting_value.take().is_none() {
            command = command.find_subcommand(word).unwrap_or(command);
            awaiting_value = flag(command, word).filter(|flag| flag.get_action().takes_values());
        }
    }
    if awaiting_value.is_none() && partial.starts_with('-') {
        let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
        return Expected::OneOf(flags.filter_map(|flag| Some(format!("--{}", flag.get_long()?))).collect());
    }
    let Some(argument) = awaiting_value.or_else(|| command.get_positionals().next()) else {
        let subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
        return Expected::OneOf(subcommands.map(|subcommand| subcommand.get_name().to_owned()).collect());
    };
    let placeholder = argument.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
    match (argument.get_id().as_str(), placeholder) {
        ("context", _) => Expected::Context,
        ("namespace", _) => Expected::Namespace,
        ("node", _) => Expected::Node,
        ("target" | "targets" | "service", _) => Expected::Service,
        (_, "FILE" | "DIRECTORY") => Expected::File,
        _ => Expected::OneOf(argument.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect()),
    }
}

fn flag<'c>(command: &'c Command, word: &str) -> Option<&'c Arg> {
    command.get_arguments().find(|flag| {
        flag.get_long().is_some_and(|long| word == format!("--{long}"))
            || flag.get_short().is_some_and(|short| word == format!("-{short}"))
    })
}

/// Returns `None` if the cluster cannot be read. An error message would garble the user's command line.
async fn candidates(expected: Expected, before: &[String], partial: &str) -> Option<Vec<String>> {
    let words = std::iter::once("kubectl-announcer").chain(before.iter().map(String::as_str));
    let matches = Cli::command().ignore_errors(true).try_get_matches_from(words).ok();
    let access = matches.and_then(|matches| ClusterAccess::from_arg_matches(&matches).ok()).unwrap_or_default();
    let read = async || {
        let api = access.connect().await.ok()?;
        Some((view::read(&api, access.announcer_namespace()).await.ok()?, access.namespace(&api)))
    };
    Some(match expected {
        Expected::OneOf(words) => words,
        Expected::File => Vec::new(),
        Expected::Context => access.read_kubeconfig().ok()??.contexts.into_iter().map(|context| context.name).collect(),
        Expected::Namespace => read().await?.0.services.into_iter().map(|service| service.namespace).collect(),
        Expected::Node => read().await?.0.nodes.into_iter().map(|node| node.name).collect(),
        Expected::Service => {
            let (view, namespace) = read().await?;
            let prefix = if partial.starts_with("svc/") { "svc/" } else { "" };
            let local = view.services.iter().filter(|service| service.namespace == namespace);
            let qualified = view.services.iter().map(|service| service.object_name().to_string());
            local.map(|service| format!("{prefix}{}", service.name)).chain(qualified).collect()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(line: &str, partial: &str) -> Expected {
        expected(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>(), partial)
    }

    fn offers(line: &str, partial: &str, word: &str) -> bool {
        matches!(after(line, partial), Expected::OneOf(words) if words.iter().any(|one| one == word))
    }

    #[test]
    fn completes_commands_flags_and_values() {
        assert!(offers("", "", "status") && offers("pools", "", "diff") && offers("services -o", "", "wide"));
        assert!(offers("status", "--", "--wait") && offers("status", "--", "--context"));
        // Here, `pools` is the value of a flag and not a command.
        assert!(offers("--context pools", "", "status"));
        assert_eq!(after("status --context", ""), Expected::Context);
        assert_eq!(after("status --check --node", ""), Expected::Node);
        assert_eq!(after("services -n media", "svc/"), Expected::Service);
        assert_eq!(after("top", ""), Expected::Service);
        assert_eq!(after("pools diff -f", ""), Expected::File);
    }

    #[test]
    fn recognizes_request_by_program_name_or_hidden_command() {
        let words = |line: &str| requested_words(line.split(' ').map(OsString::from));
        for line in ["/bin/kubectl_complete-announcer st", "kubectl_complete-announcer.exe st", "plugin __complete st"]
        {
            assert_eq!(words(line), Some(vec!["st".to_owned()]), "{line}");
        }
        assert_eq!(words("kubectl-announcer status"), None);
    }
}
