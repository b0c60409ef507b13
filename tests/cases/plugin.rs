//! Tests how `kubectl announcer` combines the responses of the agent pods, and how it cleans up after SIGINT.
//!
//! A fake kubectl script blocks, so that the signal arrives at a known point. `tests/kubelets` tests the plugin with
//! the real kubectl.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, ExitStatus},
    time::Duration,
};

use anyhow::ensure;
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tempfile::TempDir;

use crate::{
    lab::Process,
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(20);

/// A shell script that replaces kubectl. It logs each invocation to the file `calls`. An invocation that blocks also
/// appends its PID to the file `waiting`.
const KUBECTL: &str = r#"#!/bin/sh
here=$(dirname "$0")
echo "$*" >>"$here/calls"
case "$*" in
    *containerStatuses*) echo "one n1 true"; [ ! -e "$here/crashing" ] || echo "three n3 false" ;;
    *" logs three "*) echo "this process lacks CAP_BPF" ;;
    *"get pods"*nodeName=n2*) echo two ;;
    *"get pods"*) printf 'one\ntwo\n' ;;
    *"exec one "*" explain"*) echo "Pods accept connections."; echo "n1 connected to its own pods directly" >&2; exit 4 ;;
    *"exec two "*" explain"*) [ ! -e "$here/firewall" ] || { echo "Pods on n1 do not answer."; exit 1; }; exit 3 ;;
    "get namespace "*) [ ! -e "$here/namespace" ] || echo "namespace/$3" ;;
    *" -- announcer "*--help | *" -- announcer monitor "*--count* | *" -- announcer capture "*) echo "asked: $*" ;;
    *" monitor"* | "create namespace "*) echo $$ >>"$here/waiting"; exec sleep 60 ;;
esac
"#;

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "plugin_monitor_stops_kubectl_processes_on_interrupt", monitor),
        Case::new(Suite::Lab, "plugin_connectivity_test_deletes_only_its_own_namespace", namespace),
        Case::new(Suite::Lab, "plugin_status_check_fails_if_agent_never_started", crashing),
        Case::new(Suite::Lab, "plugin_explain_tests_pod_reachability_from_another_node", second_opinion),
        Case::new(Suite::Lab, "plugin_accepts_options_anywhere_and_writes_files_locally", own_options),
    ]
}

struct Plugin {
    process: Process,
    directory: TempDir,
}

impl Plugin {
    /// Starts the kubectl plugin. `files` names the marker files to create; their presence changes how the fake kubectl
    /// behaves.
    fn start(scope: &Scope, arguments: &[&str], files: &[&str]) -> anyhow::Result<Self> {
        fs::create_dir_all(scope.run.directory())?;
        let directory = tempfile::tempdir()?;
        let kubectl = directory.path().join("kubectl");
        fs::write(&kubectl, KUBECTL)?;
        fs::set_permissions(&kubectl, fs::Permissions::from_mode(0o755))?;
        files.iter().try_for_each(|name| fs::write(directory.path().join(name), ""))?;
        // Background processes inherit an ignored SIGINT, so restore the default handler.
        let mut command = Command::new("env");
        command.arg("--default-signal=INT");
        command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/kubectl-announcer")).args(arguments);
        command.env("PATH", format!("{}:/usr/bin:/bin", directory.path().display()));
        Ok(Self { process: Process::start(scope.run, "plugin", command)?, directory })
    }

    fn lines(&self, file: &str) -> Vec<String> {
        fs::read_to_string(self.directory.path().join(file)).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    /// Waits until the number of blocked kubectl calls equals `waiting`, sends SIGINT to the plugin, and returns its
    /// exit status.
    fn interrupt(&mut self, waiting: usize) -> anyhow::Result<ExitStatus> {
        wait_for("kubectl waits", WITHIN, || {
            let calls = self.lines("waiting");
            Ok(calls.len() == waiting && state(&self.process.id().to_string()) == Some('S'))
        })?;
        killpg(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGINT)?;
        self.process.wait(WITHIN)
    }

    fn has_deleted(&self) -> bool {
        self.lines("calls").iter().any(|call| call.starts_with("delete namespace announcer-connectivity-test"))
    }
}

/// Returns the process state letter from `/proc`, or `None` if the process does not exist.
fn state(process: &str) -> Option<char> {
    fs::read_to_string(format!("/proc/{process}/stat")).ok()?.rsplit_once(") ")?.1.chars().next()
}

fn monitor(scope: &mut Scope) -> anyhow::Result<()> {
    let mut plugin = Plugin::start(scope, &["monitor"], &[])?;
    plugin.interrupt(2)?;
    wait_for("no kubectl is left", WITHIN, || {
        Ok(plugin.lines("waiting").iter().all(|process| matches!(state(process), None | Some('Z'))))
    })
}

fn namespace(scope: &mut Scope) -> anyhow::Result<()> {
    let mut plugin = Plugin::start(scope, &["connectivity", "test"], &[])?;
    plugin.interrupt(1)?;
    ensure!(plugin.has_deleted(), "the namespace was not deleted: {:?}", plugin.lines("calls"));

    let mut second = Plugin::start(scope, &["connectivity", "test"], &["namespace"])?;
    let ended = second.process.wait(WITHIN)?;
    ensure!(
        ended.code() == Some(2) && second.process.log().contains("kubectl delete namespace"),
        "{}",
        second.process.log()
    );
    ensure!(!second.has_deleted(), "the plugin deleted another test's namespace");
    Ok(())
}

/// Runs the plugin and checks its exit code and output.
fn expect(scope: &Scope, arguments: &[&str], files: &[&str], (code, text): (i32, &str)) -> anyhow::Result<()> {
    let mut plugin = Plugin::start(scope, arguments, files)?;
    let (ended, said) = (plugin.process.wait(WITHIN)?, plugin.process.log());
    ensure!(ended.code() == Some(code) && said.contains(text), "{arguments:?} with {files:?}: {ended}, {said}");
    Ok(())
}

fn crashing(scope: &mut Scope) -> anyhow::Result<()> {
    expect(scope, &["status", "--check"], &[], (0, ""))?;
    expect(scope, &["status", "--check"], &["crashing"], (1, "on node n3 is not ready. this process lacks CAP_BPF"))
}

fn second_opinion(scope: &mut Scope) -> anyhow::Result<()> {
    expect(scope, &["explain", "web"], &[], (0, "Pods accept connections."))?;
    expect(scope, &["explain", "web"], &["firewall"], (1, "Pods on n1 do not answer."))
}

fn own_options(scope: &mut Scope) -> anyhow::Result<()> {
    let in_pod = |command| format!("exec two --container announcer -- announcer {command}\n");
    for node in [&["--node", "n2"][..], &["--node=n2"]] {
        let arguments = [&["monitor", "fd00::1"], node, &["--count", "1"]].concat();
        expect(scope, &arguments, &[], (0, &in_pod("monitor fd00::1 --count 1")))?;
    }
    let file = scope.run.directory().join("web.pcapng");
    expect(scope, &["capture", "10.0.0.1", "--write", &file.display().to_string(), "--node", "n2"], &[], (0, ""))?;
    let written = fs::read_to_string(file)?;
    ensure!(written.ends_with(&in_pod("capture 10.0.0.1")), "{written}");
    expect(scope, &["capture", "--help"], &[], (0, "announcer capture --help"))?;
    expect(scope, &["report", "--help"], &[], (0, "Usage:"))?;
    expect(scope, &["monitor", "--node"], &[], (2, "--node takes a value"))
}
