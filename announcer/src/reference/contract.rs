//! Compares a stable interface with its golden file in tests/stability. The tests of the kubectl plugin include this
//! file too.
//!
//! Each line of a golden file is `subject | term | term`. A term is a *guarantee*, which must never disappear, or a
//! *restriction* (marked with `!`), which must never appear on a recorded subject. Any other change is compatible.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    fmt::{self, Display},
    fs,
    path::Path,
};

use clap::Command;

use super::pages::{WRITE, repository};

const SEPARATOR: &str = " | ";
const RESTRICTION: char = '!';

/// The terms of each subject of an interface, such as a field or a flag.
#[derive(Debug, Default)]
pub(super) struct Contract(BTreeMap<String, BTreeSet<String>>);

impl Contract {
    pub(super) fn guarantee(&mut self, subject: &str, term: impl Display) {
        // Splitting here gives a term that contains the separator the same form as it has after parsing.
        self.0.entry(subject.to_owned()).or_default().extend(term.to_string().split(SEPARATOR).map(str::to_owned));
    }

    pub(super) fn restrict(&mut self, subject: &str, term: impl Display) {
        self.guarantee(subject, format!("{RESTRICTION}{term}"));
    }

    /// Adds the arguments and subcommands of `command`, which is invoked as `name`. Hidden ones are not stable.
    pub(super) fn add_command(&mut self, name: &str, command: &Command) {
        self.guarantee(name, "command");
        for argument in command.get_arguments().filter(|argument| !argument.is_hide_set()) {
            let position = command.get_positionals().position(|other| other == argument);
            let longs = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
            for spelling in longs.map(|long| format!("--{long}")).chain(position.map(|index| format!("#{index}"))) {
                let subject = format!("{name} {spelling}");
                let mut terms = vec![if argument.get_action().takes_values() { "value" } else { "switch" }.to_owned()];
                terms.extend(argument.get_short().map(|short| format!("-{short}")));
                terms.extend(argument.get_env().map(|variable| format!("${}", variable.display())));
                terms.extend(argument.is_global_set().then(|| "global".to_owned()));
                terms.extend(argument.get_default_values().iter().map(|value| format!("default {value:?}")));
                for value in argument.get_possible_values() {
                    terms.extend(value.get_name_and_aliases().map(|name| format!("{name:?}")));
                }
                terms.iter().for_each(|term| self.guarantee(&subject, term));
                if argument.is_required_set() {
                    self.restrict(name, format!("requires {spelling}"));
                }
            }
        }
        for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
            for spelling in subcommand.get_name_and_visible_aliases() {
                self.add_command(&format!("{name} {spelling}"), subcommand);
            }
        }
    }

    /// Asserts that this contract is compatible with the golden file `name`.
    pub(super) fn assert_compatible(&self, name: &str) {
        let breaches = self.check(&repository().join("tests/stability").join(name), env::var_os(WRITE).is_some());
        assert!(
            breaches.is_empty(),
            "incompatible with tests/stability/{name}; see docs/reference/stability.md:\n{}",
            breaches.join("\n")
        );
    }

    /// Returns the incompatible changes since `golden` was written. Only if there are none, `update` rewrites the file.
    pub(super) fn check(&self, golden: &Path, update: bool) -> Vec<String> {
        let text = fs::read_to_string(golden).unwrap_or_else(|error| panic!("{}: {error}", golden.display()));
        assert!(update || !text.is_empty(), "{} is empty; run `cargo xtask generate`", golden.display());
        let mut breaches = Vec::new();
        for line in text.lines() {
            let mut parts = line.split(SEPARATOR);
            let (subject, recorded): (_, BTreeSet<_>) = (parts.next().unwrap(), parts.collect());
            let current: BTreeSet<_> = self.0.get(subject).into_iter().flatten().map(String::as_str).collect();
            let lost = recorded.difference(&current).filter(|term| !term.starts_with(RESTRICTION));
            breaches.extend(lost.map(|term| format!("{subject}: removed: {term}")));
            let imposed = current.difference(&recorded).filter(|term| term.starts_with(RESTRICTION));
            breaches.extend(imposed.map(|term| format!("{subject}: new restriction: {term}")));
        }
        if update && breaches.is_empty() {
            fs::write(golden, self.to_string()).unwrap();
        }
        breaches
    }
}

impl Display for Contract {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (subject, terms) in &self.0 {
            write!(f, "{subject}")?;
            terms.iter().try_for_each(|term| write!(f, "{SEPARATOR}{term}"))?;
            writeln!(f)?;
        }
        Ok(())
    }
}
