//! Tests which changes the golden files accept.

use std::{fs, path::Path};

use clap::{Arg, Command};

use super::{
    crd_schema::add_schema,
    serde_types::{Encoding, Types},
};
use crate::reference::contract::Contract;

/// Records `old`, and returns whether `new` is accepted. Asserts that regeneration records only an accepted change.
fn is_compatible<T>(old: T, new: T, describe: impl Fn(&mut Contract, T)) -> bool {
    let [old, new] = [old, new].map(|interface| {
        let mut contract = Contract::default();
        describe(&mut contract, interface);
        contract
    });
    let golden = tempfile::NamedTempFile::new().unwrap();
    fs::write(&golden, old.to_string()).unwrap();
    let is_accepted = new.check(golden.path(), true).is_empty();
    assert_eq!(fs::read_to_string(&golden).unwrap(), if is_accepted { new } else { old }.to_string());
    is_accepted
}

#[test]
fn schema_may_only_accept_more() {
    let old = r#"{"required": [], "properties": {"a": {"enum": ["x", "y"], "default": "x", "maxLength": 9}}}"#;
    for (from, to, expected) in [
        (r#""a":"#, r#""b": {"type": "string", "maxLength": 1}, "a":"#, true),
        (r#""y""#, r#""y", "z""#, true),
        (r#", "maxLength": 9"#, "", true),
        (r#""a""#, r#""b""#, false),
        (r#", "y""#, "", false),
        (r#": "x""#, r#": "y""#, false),
        ("[]", r#"["a"]"#, false),
        ("9", "8", false),
        ("9", r#"9, "x-kubernetes-validations": [{"rule": "false"}]"#, false),
    ] {
        let actual = is_compatible(old, &old.replace(from, to), |contract, schema| {
            add_schema(contract, "kind", &serde_json::from_str(schema).unwrap());
        });
        assert_eq!(actual, expected, "{from} to {to}");
    }
}

#[test]
fn command_must_accept_existing_invocations() {
    let old = || Arg::new("a").long("a").env("A").default_value("x").value_parser(["x", "y"]);
    for (new, expected) in [
        (vec![old(), Arg::new("b").long("b")], true),
        (vec![old().long("b").alias("a")], true),
        (vec![old(), Arg::new("b").required(true)], false),
        (vec![old().long("b")], false),
        (vec![old().env("B")], false),
        (vec![old().default_value("y")], false),
        (vec![old().value_parser(["x"])], false),
    ] {
        let actual = is_compatible(&vec![old()], &new, |contract, arguments| {
            contract.add_command("program", &Command::new("program").args(arguments));
        });
        assert_eq!(actual, expected, "{new:?}");
    }
}

#[test]
fn compatibility_of_type_change_depends_on_encoding() {
    let old = "#[derive(Serialize)] struct Root { a: u8, b: Kind } #[derive(Serialize)] enum Kind { X, Y }";
    for (from, to, expected) in [
        ("Kind", "Renamed", [true, true, true]),
        ("a: u8", "a: u8, c: Option<u8>", [true, true, false]),
        ("a: u8, b: Kind", "b: Kind, a: u8", [true, true, false]),
        ("X, Y", "Y, X", [true, true, false]),
        ("X, Y", "X, Y, Z", [true, false, true]),
        ("a: u8", "a: u8, c: u8", [true, false, false]),
        ("a: u8", "#[serde(skip)] a: u8", [false; 3]),
        ("a: u8", "c: u8", [false; 3]),
        ("u8", "String", [false; 3]),
        ("u8", "Option<u8>", [false; 3]),
        ("X, Y", "X", [false; 3]),
        ("X, Y", "X, Y(u8)", [false; 3]),
    ] {
        let actual = [Encoding::JsonOutput, Encoding::JsonMessage, Encoding::Postcard].map(|encoding| {
            is_compatible(old, &old.replace(from, to), |contract, source| {
                let mut types = Types::default();
                types.add_file(Path::new("lib.rs"), source);
                types.describe(contract, encoding, "root", "Root");
            })
        });
        assert_eq!(actual, expected, "{from} to {to}");
    }
}
