//! Checks that the chart's values agree with their schema, the manifests and the agent.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "test code")]

use std::{collections::BTreeSet, fs, path::PathBuf};

use announcer::config::Settings;
use clap::{Arg, ArgAction, Args as _};
use serde_json::{Value, json};

/// Agent flags that are not exposed under `settings` in the Helm chart's values. Each is set by the manifests or by
/// another chart value, or refers to a file that does not exist in the pod.
const NOT_IN_VALUES: [&str; 9] = [
    "node-name",
    "kubeconfig",
    "config",
    "namespace",
    "metrics-port",
    "peer-key-file",
    "peer-key-secret",
    "daemonset",
    "bgp-passwords",
];

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(name)
}

fn read(name: &str) -> String {
    let path = path(name);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn yaml(name: &str) -> Value {
    serde_saphyr::from_str(&read(name)).unwrap()
}

fn schema() -> Value {
    serde_json::from_str(&read("chart/values.schema.json")).unwrap()
}

/// Returns the schema of the setting for `flag`. Keeps the description and the additional constraints of `existing`.
fn setting_schema(flag: &Arg, existing: Option<&Value>) -> Value {
    let mut setting = existing.cloned().unwrap_or_else(|| json!({"description": flag.get_help().unwrap().to_string()}));
    let mut choices: Vec<Value> = flag.get_possible_values().iter().map(|value| value.get_name().into()).collect();
    if choices.contains(&json!("yes")) {
        // Helm reads an unquoted yes or no as a Boolean.
        choices.extend([json!(true), json!(false)]);
    }
    let keywords = setting.as_object_mut().unwrap();
    if choices.is_empty() {
        let other_type = if matches!(flag.get_action(), ArgAction::Append) { "array" } else { "integer" };
        keywords.remove("enum");
        keywords.entry("type").or_insert(json!([other_type, "string"]));
    } else {
        keywords.insert("enum".to_owned(), choices.into());
    }
    setting
}

/// Replaces the schema of `settings` in values.schema.json, and keeps the rest of the file as it is.
fn write_settings_schema(settings: &Value) {
    const START: &str = "\n    \"settings\": ";
    let text = read("chart/values.schema.json");
    let (before, rest) = text.split_once(START).unwrap();
    let (_, after) = rest.split_once("\n    }").unwrap();
    let settings = serde_json::to_string_pretty(settings).unwrap().replace('\n', "\n    ");
    fs::write(path("chart/values.schema.json"), format!("{before}{START}{settings}{after}")).unwrap();
}

#[test]
fn chart_settings_match_agent_flags() {
    let mut expected = schema()["properties"]["settings"].take();
    let existing = expected["properties"].take();
    expected["properties"]["log"] = existing["log"].clone();
    for flag in Settings::augment_args(clap::Command::new("agent")).get_arguments() {
        let name = flag.get_long().unwrap();
        if NOT_IN_VALUES.contains(&name) {
            continue;
        }
        // The template derives the variable's name from the setting's name.
        let variable = format!("ANNOUNCER_{}", name.to_uppercase().replace('-', "_"));
        assert_eq!(flag.get_env().unwrap(), variable.as_str());
        expected["properties"][name] = setting_schema(flag, existing.get(name));
    }
    if expected["properties"] != existing && std::env::var_os("ANNOUNCER_GENERATE").is_some() {
        write_settings_schema(&expected);
    }
    assert_eq!(schema()["properties"]["settings"], expected, "run `cargo xtask generate` and commit the result");
}

/// Asserts that `values` has exactly the keys of `schema`, except in objects that are empty by default.
fn assert_same_keys(path: &str, values: &Value, schema: &Value) {
    let (Some(values), Some(properties)) = (values.as_object(), schema["properties"].as_object()) else { return };
    if values.is_empty() || path == ".resources" {
        return;
    }
    // Only an umbrella chart sets these two.
    let expected = properties.keys().filter(|key| !(path.is_empty() && ["global", "enabled"].contains(&key.as_str())));
    assert_eq!(values.keys().collect::<BTreeSet<_>>(), expected.collect(), "values.yaml, at {path:?}");
    for (key, value) in values {
        assert_same_keys(&format!("{path}.{key}"), value, &properties[key]);
    }
}

#[test]
fn values_file_lists_every_value_in_schema() {
    assert_same_keys("", &yaml("chart/values.yaml"), &schema());
}

#[test]
fn operator_roles_include_every_viewer_permission() {
    let permissions = |file: &str| -> BTreeSet<String> {
        let mut all = BTreeSet::new();
        for role in read(file).split("\n---\n").map(|text| serde_saphyr::from_str::<Value>(text).unwrap()) {
            for rule in role["rules"].as_array().unwrap() {
                let scope = format!("{} {} {}", role["kind"], rule["apiGroups"], rule["resourceNames"]);
                for resource in rule["resources"].as_array().unwrap() {
                    all.extend(
                        rule["verbs"].as_array().unwrap().iter().map(|verb| format!("{scope} {resource} {verb}")),
                    );
                }
            }
        }
        all
    };
    assert_eq!(&permissions("viewers/role.yaml") - &permissions("operators/role.yaml"), BTreeSet::new());
}

#[test]
fn default_resources_match_manifest() {
    let agent = &yaml("chart/manifests/daemonset.yaml")["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(yaml("chart/values.yaml")["resources"], agent["resources"]);
}

// The schema of an advertisement adds `labels`, so it cannot refer to the generated definition as a whole.
#[test]
fn advertisement_values_cover_every_spec_field() {
    let schema = schema();
    let fields = |of: &Value| of["properties"].as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>();
    let mut expected = fields(&schema["definitions"]["BGPRouteAdvertisement"]);
    expected.insert("labels".to_owned());
    assert_eq!(fields(&schema["properties"]["bgp"]["properties"]["advertisements"]["additionalProperties"]), expected);
}

#[test]
fn chart_and_manifest_versions_match_workspace() {
    let version = env!("CARGO_PKG_VERSION");
    let (chart, base) = (yaml("chart/Chart.yaml"), yaml("base/kustomization.yaml"));
    assert_eq!(chart["version"], version);
    assert_eq!(chart["appVersion"], version);
    assert_eq!(base["labels"][0]["pairs"]["app.kubernetes.io/version"], version);
    assert_eq!(base["images"][0]["newTag"], version);
}
