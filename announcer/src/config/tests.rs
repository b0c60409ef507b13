use std::time::Duration;

use announcer_core::state::{Classless, ForwardingMode, link_pattern::LinkPattern};
use announcer_node::peers::probe::Timing;
use clap::{ArgMatches, Args, Command};
use rstest::rstest;

use super::{file::FileSettings, *};

fn command() -> Command {
    Settings::augment_args(Command::new("agent"))
}

/// Parses flags, ignoring the environment variables of the test process.
fn parse(line: &[&str]) -> Result<ArgMatches, clap::Error> {
    let command = command().mut_args(|arg| arg.env(None::<&str>));
    command.try_get_matches_from(["agent"].iter().chain(line))
}

fn flags(line: &[&str]) -> ArgMatches {
    parse(line).unwrap()
}

fn names(settings: &Settings) -> Vec<&str> {
    settings.interfaces.iter().map(LinkPattern::text).collect()
}

fn file(text: &str) -> FileSettings {
    FileSettings::parse(text).unwrap()
}

#[test]
fn default_settings_match_documented_values() {
    let settings = Settings::merge(&flags(&["--node-name", "n1"]), &file("")).unwrap();
    assert_eq!(settings.paths.bpffs, PathBuf::from("/sys/fs/bpf/announcer"));
    assert_eq!(settings.paths.control_socket(), PathBuf::from("/run/announcer/control.sock"));
    assert_eq!(settings.listen, "127.0.0.1:7962".parse().unwrap());
    assert_eq!(settings.namespace, "announcer-system");
    assert_eq!(settings.peer_port, 7962);
    assert_eq!(settings.datapath_timeout, Duration::from_secs(600));
    assert_eq!(settings.failure_detection_time, Duration::from_millis(120));
    assert_eq!(settings.failure_detection_time, Timing::DEFAULT_DETECTION_TIME);
    assert_eq!(settings.classless, Classless::Auto);
    assert_eq!((settings.unserved_ports, settings.reply), (UnservedPorts::Reject, Reply::Direct));
    assert!(settings.interfaces.is_empty());
}

#[test]
fn config_file_values_apply_when_flags_are_absent() {
    let file = file(
        "# settings\nnode-name: from-file\ninterface: [eth0, 'en.*']\ndatapath-timeout: 90s\nflows: 4096\n\
         classless: no\nrun-dir: /run/x\nlisten: 0.0.0.0:1\nlog-format: json\nunserved-ports: drop\nreply: leader\n\
         failure-detection-time: 500ms\n",
    );
    let settings = Settings::merge(&flags(&[]), &file).unwrap();
    assert_eq!(settings.node_name, "from-file");
    assert_eq!(names(&settings), ["eth0", "en.*"]);
    assert_eq!(settings.datapath_timeout, Duration::from_secs(90));
    assert_eq!(settings.failure_detection_time, Duration::from_millis(500));
    assert_eq!(settings.flows, 4096);
    assert_eq!(settings.classless, Classless::No);
    assert_eq!(settings.paths.run_dir, PathBuf::from("/run/x"));
    assert_eq!(settings.listen.port(), 1);
    assert_eq!(settings.log_format, LogFormat::Json);
    assert_eq!((settings.unserved_ports, settings.reply), (UnservedPorts::Drop, Reply::Leader));
}

#[test]
fn config_file_values_are_taken_literally() {
    let settings = Settings::merge(&flags(&[]), &file("node-name: 007\ninterface: 'eth[0-9]{1,2}'\nflows:")).unwrap();
    assert_eq!((settings.node_name.as_str(), settings.flows), ("007", 262_144));
    assert_eq!(names(&settings), ["eth[0-9]{1,2}"]);
}

#[test]
fn flags_override_config_file() {
    let file = file("node-name: from-file\ninterface: eth9\nrun-dir: /run/x\nflows: 4096");
    let line =
        ["--node-name", "n1", "--interface", "eth0", "--interface", "eth1", "--run-dir", "/r", "--flows", "2048"];
    let settings = Settings::merge(&flags(&line), &file).unwrap();
    assert_eq!(settings.node_name, "n1");
    assert_eq!(names(&settings), ["eth0", "eth1"]);
    assert_eq!(settings.paths.run_dir, PathBuf::from("/r"));
    assert_eq!(settings.flows, 2048);
}

#[test]
fn forwarding_mode_and_enforcement_are_set_independently() {
    let merged = |line: &[&str], text: &str| {
        let settings =
            Settings::merge(&flags(line), &file(&format!("node-name: n1\n{text}"))).unwrap().forwarding_settings();
        (settings.mode, settings.is_enforced)
    };
    assert_eq!(merged(&[], ""), (ForwardingMode::Dsr, false));
    assert_eq!(merged(&["--forwarding", "passthrough"], ""), (ForwardingMode::Passthrough, false));
    let enforced = "forwarding: passthrough\nenforce-forwarding: yes";
    assert_eq!(merged(&[], enforced), (ForwardingMode::Passthrough, true));
    assert_eq!(merged(&["--forwarding", "dsr"], enforced), (ForwardingMode::Dsr, true));
}

#[test]
fn classes_flag_overrides_classes_in_config_file() {
    let given = file("node-name: n1\nclasses: [io.cilium/l2-announcer, plain]");
    let settings = Settings::merge(&flags(&[]), &given).unwrap();
    assert_eq!(settings.classes, ["io.cilium/l2-announcer", "plain"]);
    let settings =
        Settings::merge(&flags(&["--classes", "metallb.io/metallb,kube-vip.io/kube-vip-class"]), &given).unwrap();
    assert_eq!(settings.classes, ["metallb.io/metallb", "kube-vip.io/kube-vip-class"]);
}

#[test]
fn missing_node_name_error_mentions_flag_and_environment_variable() {
    let error = Settings::merge(&flags(&[]), &file("")).unwrap_err().to_string();
    assert!(error.contains("--node-name") && error.contains("NODE_NAME"), "{error}");
}

#[test]
fn missing_kubeconfig_error_includes_path() {
    let line = ["--node-name", "n1", "--kubeconfig", "/does/not/exist"];
    let error = Settings::merge(&flags(&line), &file("")).unwrap_err().to_string();
    assert!(error.contains("/does/not/exist"), "{error}");
}

#[rstest]
#[case::unknown_key("node-nam: n1", "node-nam", "line 1")]
#[case::bad_expression("flows: 2048\ninterface: 'eth['", "eth[", "line 2")]
#[case::bad_time("datapath-timeout: soon", "10m", "line 1")]
#[case::time_too_short("datapath-timeout: 1s", "2s", "line 1")]
#[case::detection_too_short("failure-detection-time: 99ms", "100ms to 10s", "line 1")]
#[case::detection_without_unit("failure-detection-time: 120", "500ms", "line 1")]
#[case::bad_listen("listen: here", "127.0.0.1:7962", "line 1")]
#[case::bad_classless("classless: maybe", "maybe", "line 1")]
#[case::bad_unserved_ports("unserved-ports: sometimes", "sometimes", "line 1")]
#[case::bad_class("classes: [io.cilium/l2-announcer, a/b/c]", "a/b/c", "line 1")]
#[case::bad_flows("flows: 3", "1024", "line 1")]
#[case::bad_port("peer-port: 70000", "65535", "line 1")]
#[case::not_a_map("- a\n- b", "", "line 1")]
fn invalid_config_file_is_rejected_with_line_number_and_hint(
    #[case] text: &str,
    #[case] says: &str,
    #[case] place: &str,
) {
    let error = FileSettings::parse(text).unwrap_err();
    assert!(error.contains(says), "{error}");
    assert!(error.contains(place), "{error}");
}

#[rstest]
#[case::expression(&["--interface", "eth["], "regular expression")]
#[case::time(&["--datapath-timeout=-5m"], "10m")]
#[case::detection_too_long(&["--failure-detection-time=11s"], "100ms to 10s")]
#[case::namespace(&["--namespace", "Not_One"], "announcer-system")]
fn invalid_flag_is_rejected_with_hint(#[case] line: &[&str], #[case] says: &str) {
    let error = parse(line).unwrap_err().to_string();
    assert!(error.contains(says), "{error}");
}

#[test]
fn config_error_does_not_quote_key_file() {
    let error = FileSettings::parse("c0ffee00c0ffee00\ndecafbaddecafbad\n").unwrap_err();
    assert!(error.contains("line 1") && !error.contains("c0ffee") && !error.contains("decaf"), "{error}");
}

#[test]
fn config_file_with_only_comments_yields_default_settings() {
    assert_eq!(file("---\n# nothing yet\n\n"), FileSettings::default());
}

#[rstest]
#[case("node_name", "NODE_NAME")]
#[case("kubeconfig", "KUBECONFIG")]
#[case("namespace", "POD_NAMESPACE")]
#[case("bpffs", "ANNOUNCER_BPFFS")]
#[case("run_dir", "ANNOUNCER_RUN_DIR")]
fn flags_use_conventional_environment_variables(#[case] flag: &str, #[case] variable: &str) {
    let command = command();
    let arg = command.get_arguments().find(|arg| arg.get_id() == flag).unwrap();
    assert_eq!(arg.get_env(), Some(std::ffi::OsStr::new(variable)));
}
