//! The protocol between host and VM: one JSON message per line, on a dedicated serial port.
//!
//! The VM sends `Ready`, receives a command, replies with notes and exactly one verdict, and sends `Ready` again. A
//! missing or duplicate verdict is a failure.

use std::{net::SocketAddr, path::PathBuf};

use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};

use super::{container::Container, netkit};
use crate::support::runner::Verdict;

/// A command from the host to a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Order {
    /// Run the named case from any suite.
    Case(String),
    /// Write a file or sysctl, creating its parent directory.
    Write {
        path: PathBuf,
        content: String,
    },
    /// Run commands with `ip -batch`.
    Ip(Vec<String>),
    /// Start test pod `number` in this VM, which is lab node `node`.
    Pod {
        node: u8,
        number: u8,
    },
    /// Start a test pod with a netkit interface, whose packets are redirected to the interface `uplink`.
    NetkitPod {
        node: u8,
        number: u8,
        mode: netkit::Mode,
        uplink: String,
    },
    /// Start announcer directly, without a container, with these arguments. Any running agent is stopped first.
    Agent {
        arguments: Vec<String>,
        log: String,
    },
    /// Stop the running agent, if any.
    StopAgent,
    /// Start announcer in a container and return its PID.
    Contained(Container),
    /// Return the contents of a file.
    Read(PathBuf),
    /// Return the IDs of all loaded BPF programs.
    Programs,
    /// Disable module loading and make the root file system read-only.
    Seal,
    /// Run announcer to completion and return its output.
    Announcer(Vec<String>),
    /// Proxy TCP connections from a local address to another address.
    Relay {
        from: SocketAddr,
        to: SocketAddr,
    },
    PowerOff,
}

/// A message from a VM to the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Response {
    /// The VM is ready for a command.
    Ready,
    /// A note for the test report.
    Note(String),
    Verdict(Verdict),
}

/// Collects the responses to one command.
#[derive(Debug, Default)]
pub(super) struct ResponseReader {
    notes: Vec<String>,
    verdict: Option<Verdict>,
}

impl ResponseReader {
    /// Processes the next line. Returns true once the command is complete.
    ///
    /// # Errors
    /// Fails on an invalid message, or on a missing or duplicate verdict.
    pub(super) fn feed(&mut self, line: &str) -> anyhow::Result<bool> {
        match serde_json::from_str(line) {
            Ok(Response::Note(note)) => self.notes.push(note),
            Ok(Response::Verdict(verdict)) => {
                if let Some(first) = &self.verdict {
                    bail!("the VM sent two verdicts: {first:?}, then {verdict:?}");
                }
                self.verdict = Some(verdict);
            }
            Ok(Response::Ready) => {
                ensure!(self.verdict.is_some(), "the VM sent no verdict");
                return Ok(true);
            }
            Err(_) => bail!("invalid message from the VM: {line:?}"),
        }
        Ok(false)
    }

    /// Returns the notes and the verdict, or `None` if there is no verdict.
    pub(super) fn conclude(self) -> Option<(Vec<String>, Verdict)> {
        Some((self.notes, self.verdict?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn feed(answers: &[Response]) -> anyhow::Result<bool> {
        let mut reader = ResponseReader::default();
        let mut done = false;
        for answer in answers {
            done = reader.feed(&serde_json::to_string(answer)?)?;
        }
        Ok(done)
    }

    #[test]
    fn vm_test_completes_once_guest_sends_result_and_is_ready() {
        let note = Response::Note("12 instructions".to_owned());
        assert!(!feed(&[note.clone(), Response::Verdict(Verdict::Passed)]).unwrap());
        assert!(feed(&[note, Response::Verdict(Verdict::Passed), Response::Ready]).unwrap());
    }

    #[test]
    fn missing_or_duplicate_test_result_from_vm_is_rejected() {
        let failed = Response::Verdict(Verdict::Failed("no such device".to_owned()));
        let said = |answers: &[Response]| feed(answers).unwrap_err().to_string();
        assert!(said(&[Response::Ready]).contains("no verdict"));
        assert!(said(&[Response::Verdict(Verdict::Passed), failed]).contains("two verdicts"));
    }

    #[test]
    fn invalid_message_from_vm_is_rejected() {
        assert!(ResponseReader::default().feed("Kernel panic - not syncing").is_err());
        assert!(ResponseReader::default().feed(r#"{"verdict":"passe"#).is_err());
    }
}
