use std::{
    fs::File,
    io::Write,
    os::fd::{AsRawFd, FromRawFd},
    path::Path,
};

use anyhow::Context;

use super::{Case, Scope, Suite, Verdict};
use crate::support::lab::{RunId, capture, logs, reaper};

/// The file descriptor on which a child process reports test results to the runner.
pub(super) const REPORT_FD: i32 = 3;

/// Returns the file name of a test case's log.
pub(super) fn log_name(run: &RunId, case: &str) -> String {
    let safe: String =
        case.chars().map(|c| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '_' }).collect();
    format!("{}-{safe}.log", run.number())
}

/// Formats the line with which a child process reports a test case's start or result. Fields are separated by tabs,
/// because case names may contain spaces.
fn report_line(verb: &str, name: &str, text: &str) -> String {
    format!("{verb}\t{name}\t{text}")
}

/// Splits a report line from a child process into the status (such as `pass` or `fail`), the test case name and the
/// message.
pub(super) fn read_report(line: &str) -> (&str, &str, &str) {
    let mut parts = line.splitn(3, '\t');
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

/// Runs the test cases `names` in order, reports each result to the runner, and stops at the first failure.
///
/// This is the entry point of the runner's child process. Standard output and error are redirected to each case's log.
pub fn run_child(
    registry: Vec<Case>,
    run: RunId,
    keep: bool,
    log_directory: &Path,
    names: &[String],
) -> anyhow::Result<()> {
    // SAFETY: the runner opened this descriptor for us, and nothing else in this process uses it.
    let mut report = unsafe { File::from_raw_fd(REPORT_FD) };
    nix::fcntl::fcntl(&report, nix::fcntl::FcntlArg::F_SETFD(nix::fcntl::FdFlag::FD_CLOEXEC))
        .context("the report file descriptor is not open; `case` must be started by `announcer-tests run`")?;
    logs::save_on_drop(log_directory);
    let mut scope = Scope::new(run, keep, log_directory.to_owned());
    for name in names {
        let case = registry.iter().find(|c| c.name == *name).with_context(|| format!("no case {name:?}"))?;
        let log = log_directory.join(log_name(&scope.run, name));
        redirect(&log)?;
        capture::forget_earlier_cases();
        writeln!(report, "{}", report_line("start", name, ""))?;
        let verdict = case.run(&mut scope);
        let notes = scope.take_notes().join("; ");
        let line = match &verdict {
            Verdict::Passed => report_line("pass", name, &one_line(&notes)),
            Verdict::Skipped(why) => report_line("skip", name, &one_line(why)),
            Verdict::Failed(why) => {
                eprintln!("{notes}\nfailed: {why}");
                report_line("fail", name, &one_line(why))
            }
        };
        if matches!(verdict, Verdict::Failed(_)) {
            // The log of a chaos case ends with its schedule, which says more than the agents' last lines.
            if case.suite != Suite::Chaos {
                show_agents(&run, log_directory);
            }
            // Remove the lab before reporting the verdict, unless `--keep` was given.
            if keep && reaper::keep(run).is_ok() {
                std::mem::forget(scope);
            } else {
                drop(scope);
            }
            save_frames(&log.with_extension("pcapng"));
            writeln!(report, "{line}")?;
            std::process::exit(1);
        }
        writeln!(report, "{line}")?;
    }
    Ok(())
}

/// Saves the LAN's frames of a failed case, and names the file in the case's log.
fn save_frames(path: &Path) {
    match capture::save(path) {
        Ok(0) => {}
        Ok(frames) => eprintln!("{frames} frames of the LAN, before each TCP reset and at the end: {}", path.display()),
        Err(error) => eprintln!("cannot save the LAN's frames: {error:#}"),
    }
}

/// Appends the end of each agent's log to the case's log.
fn show_agents(run: &RunId, saved: &Path) {
    const MAX_SHOWN: usize = 15;
    let mut paths = logs::agents(&run.directory());
    if paths.is_empty() {
        // The lab was already dropped, so use the saved logs.
        let own = format!("{}-agent", run.number());
        paths = logs::agents(saved);
        paths.retain(|p| p.file_name().is_some_and(|n| n.to_string_lossy().starts_with(&own)));
    }
    for path in paths {
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        eprintln!("--- {} ends:", path.display());
        for line in &lines[lines.len().saturating_sub(MAX_SHOWN)..] {
            eprintln!("{line}");
        }
    }
}

/// Collapses the text to one line and truncates it. The log has the full text.
fn one_line(text: &str) -> String {
    const MAX_SHOWN: usize = 300;
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(MAX_SHOWN) {
        Some((at, _)) => format!("{} ...", &line[..at]),
        None => line,
    }
}

/// Sends this process's standard output and error to `path`.
fn redirect(path: &Path) -> anyhow::Result<()> {
    let file =
        File::options().create(true).append(true).open(path).with_context(|| format!("log {}", path.display()))?;
    for fd in [1, 2] {
        // SAFETY: dup2 onto the standard descriptors, which this process owns; nothing holds them as owned values.
        if unsafe { libc::dup2(file.as_raw_fd(), fd) } < 0 {
            return Err(std::io::Error::last_os_error()).context("redirecting output to the case's log");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_result_line_preserves_test_name_containing_spaces() {
        let name = "the echo reply's checksum is right";
        let why = one_line("not this one:\n\tgot 1");
        assert_eq!(read_report(&report_line("fail", name, &why)), ("fail", name, "not this one: got 1"));
        assert_eq!(read_report(&report_line("start", name, "")), ("start", name, ""));
    }
}
