//! Checks that the crate's top-level modules have no import cycle. Test code may import any module.

use std::{collections::BTreeSet, fs, path::Path};

/// The crate's top-level modules, in dependency order. A module may import only modules that are listed after it.
const ORDER: [&str; 18] = [
    "explain",
    "ipam",
    "status",
    "api_writes",
    "health",
    "plan",
    "bgp",
    "forwarding",
    "election",
    "health_check_node_port",
    "address_conflict",
    "dhcp",
    "hook_selection",
    "state",
    "status_reason",
    "problem",
    "names",
    "stable_hash",
];

/// Returns the first segment of each path in `code` that starts with `root`, including those in a `{...}` group.
fn imports<'c>(code: &'c str, root: &str) -> BTreeSet<&'c str> {
    let first_word = |text: &'c str| text.trim_start().split(|c: char| c != '_' && !c.is_alphanumeric()).next();
    let mut found = BTreeSet::new();
    for path in code.split(root).skip(1) {
        found.extend(first_word(path));
        let mut depth = 0;
        for (at, character) in path.char_indices() {
            depth += i32::from(character == '{') - i32::from(character == '}');
            if depth == 0 {
                break;
            }
            if depth == 1 && matches!(character, '{' | ',') {
                found.extend(first_word(&path[at + 1..]));
            }
        }
    }
    found.remove("");
    found
}

/// Asserts that the source file or directory at `path` imports none of the `forbidden` modules. `root` is the module
/// path from that code to the crate root, such as `super::super::`.
fn check(path: &Path, root: &str, forbidden: &[&str]) {
    let name = path.file_stem().unwrap().to_str().unwrap();
    if ["tests", "fixtures", "cluster_fixture"].contains(&name) {
        return;
    }
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap().map(Result::unwrap) {
            let prefix = if entry.file_name() == "mod.rs" { "" } else { "super::" };
            check(&entry.path(), &format!("{prefix}{root}"), forbidden);
        }
        return;
    }
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    let code: String = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
    for module in &imports(&code, "crate::") | &imports(&code, root) {
        assert!(!forbidden.contains(&module), "{} must not import `{module}`", path.display());
    }
}

#[test]
fn top_level_modules_have_no_import_cycles() {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for path in fs::read_dir(sources).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_stem().unwrap().to_str().unwrap();
        match ORDER.iter().position(|module| *module == name) {
            Some(position) => check(&path, "super::", &ORDER[..position]),
            None => assert!(["lib", "import_order"].contains(&name), "add `{name}` to ORDER"),
        }
    }
}

#[test]
fn import_check_finds_plain_grouped_and_inline_imports() {
    let code = "use crate::a::b; use crate::{c, d::{e, f}, g::h}; fn i() { crate::j::k(l, m) }";
    assert_eq!(imports(code, "crate::"), ["a", "c", "d", "g", "j"].into());
}
