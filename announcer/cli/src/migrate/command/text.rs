//! Formats a migration's preflight report, commits and rollback.

use std::path::Path;

use announcer_core::state::{PASSTHROUGH_COST, admission::Fallback};

use crate::{
    migrate::{Action, AddressChange, Commit, Migration, Note, Provider},
    style,
    table::{self, list},
};

const WIDTH: usize = 110;
const BEFORE: &str = "Install announcer with its default settings first. Make one commit at a time, and continue only \
    when its check passes.";
const ROLLBACK: &str = "Revert the commits one at a time, newest first. Never revert several in one push.";

/// Returns what the command prints. `directory` is where the files were written, if they were.
pub(super) fn report(provider: Provider, migration: &Migration, directory: Option<&Path>) -> String {
    let mut text = format!("Preflight report for the migration from {}\n\n", provider.name());
    text += &services(migration);
    text += &findings(migration, "");
    if !migration.is_safe() {
        return text + "\nNo files were written. Fix the blockers, and run the command again.\n";
    }
    text += &format!("\n{}", item("", BEFORE));
    text.extend(migration.commits.iter().map(|commit| git_commit(commit, "")));
    text += &rollback(migration, "");
    text + &match directory {
        Some(directory) => {
            format!("\nWrote the files to {}. Its README.md also has the kubectl commands.\n", directory.display())
        }
        None => "\nTo write these files, and the equivalent kubectl commands, add --output-dir DIR.\n".to_owned(),
    }
}

/// Returns the report as Markdown, followed by the commands for a cluster without GitOps.
pub(super) fn readme(provider: Provider, migration: &Migration) -> String {
    let mut text = format!("# Migration from {}\n\n```text\n{}```\n", provider.name(), services(migration));
    text += &format!("{}\n## Flux and Argo CD\n\n{}", findings(migration, "## "), item("", BEFORE));
    text.extend(migration.commits.iter().map(|commit| git_commit(commit, "### ")));
    text += &rollback(migration, "### ");
    text += "\n## kubectl\n\nWithout GitOps, run these commands in this directory, with the same checks.\n";
    for commit in &migration.commits {
        text += &format!("\n### Step {}: {}\n\n```sh\n", commit.number(), commit.subject);
        for change in &commit.changes {
            text += &format!("# {}\n{}", change.text, lines("", &change.commands));
        }
        text += &format!("# {}\n{}```\n", commit.verify.text, lines("", &commit.verify.commands));
    }
    for commit in migration.commits.iter().rev() {
        let undo: String = commit.changes.iter().rev().map(|change| lines("", &change.undo)).collect();
        text += &format!("\n### Undo step {}\n\n```sh\n{undo}```\n", commit.number());
    }
    text
}

fn services(migration: &Migration) -> String {
    if migration.services.is_empty() {
        return "Found no LoadBalancer Service to migrate, so no IP was checked.\n".to_owned();
    }
    let mut rows = table::table(&["SERVICE", "IP", "KEPT", "FORWARDING", "ANNOUNCED BY"]);
    for report in &migration.services {
        let protocols = [(report.l2, "L2"), (report.bgp, "BGP")].into_iter();
        rows.add_row([
            report.service.clone(),
            list(&report.ips),
            if report.keeps_ips { "yes" } else { "NO" }.to_owned(),
            if report.over_limit == Some(Fallback::Closed) { "NONE".to_owned() } else { report.forwarding.to_string() },
            list(protocols.filter_map(|(is_used, name)| is_used.then_some(name))),
        ]);
    }
    format!("{}\n", style::plain(&table::text(&rows)).trim_end())
}

/// Lists what blocks the migration and what it changes. `heading` precedes each title.
fn findings(migration: &Migration, heading: &str) -> String {
    let note = |note: &Note| format!("{}: {}", note.about, note.text);
    let moving = migration.address_changes.iter().map(|AddressChange { service, now, then, reasons }| {
        let reasons = if reasons.is_empty() { String::new() } else { format!(" ({})", reasons.join("; ")) };
        format!("Service {service}: {} would change to {}{reasons}", list(now), list(then))
    });
    let changes = migration.services.iter();
    let changes = changes.flat_map(|report| report.changes.iter().map(|text| format!("{}: {text}", report.service)));
    let sections: [(&str, Vec<String>); 4] = [
        ("Blockers", moving.chain(migration.blockers.iter().map(note)).collect()),
        ("Why the last commits are omitted", migration.retirement_blockers.iter().map(note).collect()),
        ("Changes to Services", changes.collect()),
        ("Differences in behaviour", migration.notes.iter().map(note).collect()),
    ];
    let sections = sections.into_iter().filter(|(_, items)| !items.is_empty());
    let section = |(title, items): (&str, Vec<String>)| {
        format!("\n{heading}{title}\n\n{}", items.iter().map(|text| item("- ", text)).collect::<String>())
    };
    sections.map(section).chain(risks(migration, heading)).collect()
}

/// Lists the Services at risk, and the commands that keep their old behaviour.
fn risks(migration: &Migration, heading: &str) -> Option<String> {
    let risks = migration.risks.iter();
    let items: String = risks.clone().map(|risk| item("- ", &format!("{}: {}", risk.service, risk.text))).collect();
    let mut commands: Vec<_> = risks.map(|risk| risk.command.clone()).collect();
    commands.dedup();
    let remedy = format!(
        "Only if a Service is affected and has no other remedy, keep its old behaviour with passthrough mode; \
         {PASSTHROUGH_COST}. These commands select that mode:"
    );
    let (remedy, commands) = (item("", &remedy), lines("    ", &commands));
    (!items.is_empty()).then(|| format!("\n{heading}Services at risk\n\n{items}\n{remedy}\n{commands}"))
}

fn git_commit(commit: &Commit, heading: &str) -> String {
    let mut text = format!("\n{heading}Commit {}: {}\n\n", commit.number(), commit.subject);
    for change in &commit.changes {
        text += &item("- ", &change.text);
        for file in &change.files {
            let action = match file.action {
                Action::Add => "add",
                Action::Remove => "remove",
                Action::Patch => "Kustomize patch",
                Action::Values => "Helm values",
            };
            text += &format!("  - {action}: {}\n", file.path);
        }
    }
    format!("{text}\n{}\n{}", item("", &commit.verify.text), lines("    ", &commit.verify.commands))
}

fn rollback(migration: &Migration, heading: &str) -> String {
    let commits = migration.commits.iter().rev();
    let items: String =
        commits.map(|commit| item("- ", &format!("Commit {}: {}", commit.number(), commit.rollback))).collect();
    format!("\n{heading}Rollback\n\n{ROLLBACK}\n\n{items}")
}

fn lines(indent: &str, commands: &[String]) -> String {
    commands.iter().map(|command| format!("{indent}{command}\n")).collect()
}

/// Formats a list item with word wrapping.
fn item(bullet: &str, text: &str) -> String {
    let width = style::width().map_or(WIDTH, |columns| columns.min(WIDTH)).saturating_sub(bullet.len());
    format!("{bullet}{}\n", style::wrap(text, width).join(&format!("\n{}", " ".repeat(bullet.len()))))
}
