//! Checks the ports of the test's Services, and prints the results.

use std::{
    fmt::{self, Display},
    net::{IpAddr, SocketAddr},
};

use announcer_cli::{show, style};
use announcer_core::{
    explain::{CheckResult, Conclusion, Reason},
    state::Family,
};
use announcer_kube::client::ApiServer;
use k8s_openapi::api::core::v1::Service;
use kube::Api;
use tokio::time::{Instant, sleep};

use super::{
    RETRY_INTERVAL,
    objects::{NAMESPACE, TCP_PORT, UDP_PORT},
    request,
};
use crate::{agents::Agents, explain};

/// The result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Passed,
    /// Nothing failed, but the nodes cannot observe the whole path. For example, no node can probe a BGP router.
    Partial,
    Failed,
}

impl Outcome {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Passed => "ok",
            Self::Partial => "partial",
            Self::Failed => "FAILED",
        }
    }
}

/// What a check tests.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Subject {
    pub(super) name: &'static str,
    pub(super) port: Option<u16>,
    /// `None` if the Service has no IP.
    pub(super) family: Option<Family>,
}

impl Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.port.map_or_else(|| self.name.to_owned(), |port| format!("{}:{port}", self.name)))
    }
}

/// A finished check. It is part of the public report, so it must not hold an address or a message.
#[derive(Debug)]
pub(super) struct Checked {
    pub(super) subject: Subject,
    pub(super) outcome: Outcome,
    /// The reasons of the steps that failed or were inconclusive.
    pub(super) reasons: Vec<Reason>,
}

impl Checked {
    pub(super) fn new(subject: Subject, outcome: Outcome) -> Self {
        Self { subject, outcome, reasons: Vec::new() }
    }

    /// Prints the check's line, which ends in `text`.
    pub(super) fn print(self, text: impl Display) -> anyhow::Result<Self> {
        const TEXT_COLUMN: usize = 23;
        let style = match self.outcome {
            Outcome::Passed => style::GOOD,
            Outcome::Partial => style::WARNING,
            Outcome::Failed => style::BAD,
        };
        let (word, subject) = (self.outcome.word(), self.subject);
        let text = style::paragraph(TEXT_COLUMN, &text.to_string());
        let text = text.trim();
        show::write(&format!("{}{} {subject:<14} {text}", style::paint(style, word), " ".repeat(7 - word.len())))?;
        Ok(self)
    }
}

/// Returns the last line of the test's output.
pub(super) fn summary(results: &[Checked]) -> String {
    let count = |wanted| results.iter().filter(|result| result.outcome == wanted).count();
    match (count(Outcome::Failed), count(Outcome::Partial), results.len()) {
        (0, 0, _) => "Everything works.".to_owned(),
        (0, partial, all) => format!("No check failed, but {partial} of {all} could not observe the whole path."),
        (failed, _, all) => format!("{failed} of {all} checks failed."),
    }
}

/// Runs checks in one cluster.
#[derive(Debug)]
pub(super) struct Checker<'a> {
    pub(super) api: &'a ApiServer,
    pub(super) agents: &'a Agents,
    pub(super) announcer_namespace: &'a str,
}

impl Checker<'_> {
    /// Returns the load balancer IPs of a test Service.
    pub(super) async fn addresses(&self, service: &str) -> anyhow::Result<Vec<IpAddr>> {
        let service = request(Api::<Service>::namespaced(self.api.client.clone(), NAMESPACE).get(service)).await?;
        let ingress = service.status.and_then(|status| status.load_balancer?.ingress).unwrap_or_default();
        Ok(ingress.into_iter().filter_map(|ingress| ingress.ip?.parse().ok()).collect())
    }

    /// Checks both ports on each IP of a Service, and prints the results.
    pub(super) async fn service(&self, service: &'static str, deadline: Instant) -> anyhow::Result<Vec<Checked>> {
        let mut addresses = self.addresses(service).await?;
        while addresses.is_empty() && Instant::now() < deadline {
            style::progress("Waiting for a load balancer IP", sleep(RETRY_INTERVAL)).await;
            addresses = self.addresses(service).await?;
        }
        if addresses.is_empty() {
            let subject = Subject { name: service, ..Subject::default() };
            let (checked, reason) = self.check(subject, &format!("{NAMESPACE}/{service}")).await;
            let failed = Checked { outcome: Outcome::Failed, ..checked };
            return Ok(vec![failed.print(format!("No load balancer IP. {reason}"))?]);
        }
        let mut results = Vec::new();
        for address in addresses {
            for port in [TCP_PORT, UDP_PORT] {
                let subject = Subject { name: service, port: Some(port), family: Some(Family::of(address)) };
                let (checked, text) = self.port(subject, SocketAddr::new(address, port), deadline).await;
                results.push(checked.print(format!("{address}: {text}"))?);
            }
        }
        Ok(results)
    }

    /// Repeats the check of one port while it fails, until `deadline`.
    pub(super) async fn port(&self, subject: Subject, target: SocketAddr, deadline: Instant) -> (Checked, String) {
        let target = target.to_string();
        let attempts = async {
            loop {
                let (checked, text) = self.check(subject, &target).await;
                if checked.outcome != Outcome::Failed || Instant::now() >= deadline {
                    return (checked, text);
                }
                sleep(RETRY_INTERVAL).await;
            }
        };
        style::progress(&format!("Checking {target}"), attempts).await
    }

    async fn check(&self, subject: Subject, target: &str) -> (Checked, String) {
        let conclusion = match explain::check(self.api, self.agents, target).await {
            Ok(conclusion) => conclusion,
            Err(error) => return (Checked::new(subject, Outcome::Failed), show::error_message(&error)),
        };
        let outcome = match conclusion.code() {
            0 => Outcome::Passed,
            Conclusion::INCONCLUSIVE => Outcome::Partial,
            _ => Outcome::Failed,
        };
        let steps = conclusion.findings.iter();
        let faults = steps.filter(|step| !matches!(step.verdict, CheckResult::Passed | CheckResult::Skipped));
        (Checked { subject, outcome, reasons: faults.filter_map(|step| step.reason).collect() }, conclusion.summary)
    }
}

#[cfg(test)]
mod tests {
    use super::{Outcome::*, *};

    #[test]
    fn summary_claims_success_only_if_every_check_was_observed() {
        let summary = |outcomes: [_; 3]| summary(&outcomes.map(|outcome| Checked::new(Subject::default(), outcome)));
        assert_eq!(summary([Passed; 3]), "Everything works.");
        assert!(summary([Passed, Partial, Passed]).contains("1 of 3"));
        assert!(summary([Failed, Partial, Failed]).starts_with("2 of 3"));
    }
}
