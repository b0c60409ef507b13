//! Prints the checks of `explain` as they finish.

use std::{io::Write, net::IpAddr, process::ExitCode};

use announcer_core::explain::{Check, CheckResult, Conclusion, Reason, Step, connections::client_hint};

use super::ExplainArgs;
use crate::{Output, show, style};

/// Width of the verdict and step columns.
const INDENT: usize = 31;

impl ExplainArgs {
    /// Prints a check that has just finished. Formats other than the table print all checks at the end.
    pub fn print_check(&self, finding: &Check) {
        if self.output == Output::Table && (self.all || !finding.is_detail()) {
            // `finish` reports a broken output.
            let _reported_later =
                anstream::stdout().write_all(style::sanitize(&render(finding, style::width())).as_bytes());
        }
    }

    /// Prints the conclusion and returns the exit code.
    ///
    /// # Errors
    /// Fails if standard output cannot be written.
    pub fn finish(&self, report: &Conclusion) -> anyhow::Result<ExitCode> {
        show::print(self.output, report, |report| format!("\n{}", style::paragraph(0, &last_line(report, self.from))))?;
        Ok(ExitCode::from(report.code()))
    }
}

fn last_line(Conclusion { findings, .. }: &Conclusion, client: Option<IpAddr>) -> String {
    let first = |verdict| findings.iter().find(|finding| finding.verdict == verdict);
    if let Some(failed) = first(CheckResult::Failed) {
        return format!("The {} check failed. Later steps and ports were not tested.", failed.step);
    }
    let line = if first(CheckResult::Warning).is_some() {
        "No check failed, but the Service is degraded."
    } else if first(CheckResult::Unknown).is_some() {
        "No check failed, but some were not observable."
    } else if findings.iter().all(|finding| finding.step < Step::Nodes) {
        "The cluster state shows no fault. No port was tested."
    } else if !findings.iter().any(|one| matches!(one.reason, Some(Reason::MachineConnected | Reason::ClientConnected)))
    {
        return format!(
            "All checks that ran have passed. The nodes reach the Service, but no client's connections were checked.{}",
            client_hint(client)
        );
    } else {
        "All checks that ran have passed. They cover one client's past handshakes, but not other clients or the \
         application's responses."
    };
    line.to_owned()
}

fn render(finding: &Check, width: Option<usize>) -> String {
    let (colour, verdict) = match finding.verdict {
        CheckResult::Passed => (style::GOOD, "passed"),
        CheckResult::Failed => (style::BAD, "FAILED"),
        CheckResult::Unknown => (style::WARNING, "not observable"),
        CheckResult::Warning => (style::WARNING, "warning"),
        CheckResult::Skipped => (anstyle::Style::new(), "not tested"),
    };
    let wrap =
        |text: &str, indent: usize| style::wrap(text, width.unwrap_or(usize::MAX).saturating_sub(indent).max(20));
    let text = wrap(&finding.text, INDENT).join(&format!("\n{:INDENT$}", ""));
    let mut rendered = format!("{colour}{verdict:<14}{colour:#} {:<15} {text}\n", finding.step.to_string());
    for detail in finding.details() {
        let text = detail.trim_start();
        let indent = 4 + detail.len() - text.len();
        rendered += &format!("{:indent$}{}\n", "", wrap(text, 8).join("\n        "));
    }
    rendered
}

#[cfg(test)]
mod tests {
    use announcer_core::explain::connections::only_routed;

    use super::*;

    fn passed(reason: Reason) -> Conclusion {
        let (step, verdict) = (Step::Connection, CheckResult::Passed);
        Conclusion::new(vec![Check { step, verdict, reason: Some(reason), text: String::new(), diagnosis: None }])
    }

    #[test]
    fn from_flag_is_suggested_only_if_it_was_not_passed() {
        for client in [None, Some(IpAddr::from([192, 0, 2, 7]))] {
            let routed = only_routed(IpAddr::from([10, 0, 0, 1]), client);
            for text in [last_line(&passed(Reason::Connected), client), routed.text] {
                assert_eq!(text.contains("--from"), client.is_none(), "{text}");
            }
        }
    }

    #[test]
    fn successful_run_does_not_ask_for_another() {
        for reason in [Reason::MachineConnected, Reason::ClientConnected] {
            let line = last_line(&passed(reason), None);
            assert!(!line.contains("repeat") && !line.contains("--from"), "{line}");
        }
    }
}
