//! Reads Kubernetes objects from files, as `kubectl` does.

use std::{
    io::Read,
    path::{Path, PathBuf},
};

use anyhow::Context;
use serde_json::Value;

/// Reads all objects from the files and directories in order, flattening Lists. `-` is standard input.
///
/// # Errors
/// Fails if a file cannot be read or is not valid YAML. The message includes the file, line and column.
pub(super) fn read(paths: &[PathBuf]) -> anyhow::Result<Vec<Value>> {
    let mut objects = Vec::new();
    for file in paths {
        if file.is_dir() {
            objects.extend(read(&manifests_in(file).with_context(|| format!("cannot list {}", file.display()))?)?);
            continue;
        }
        let text = if file.as_os_str() == "-" {
            let mut text = String::new();
            std::io::stdin().lock().read_to_string(&mut text).map(|_| text)
        } else {
            std::fs::read_to_string(file)
        };
        let text = text.with_context(|| format!("cannot read {}", file.display()))?;
        objects.extend(parse(&text).with_context(|| format!("cannot parse {} as Kubernetes YAML", file.display()))?);
    }
    Ok(objects)
}

/// Lists the YAML files, JSON files and subdirectories of `directory` by name. Skips hidden entries, and links to
/// directories, which can form a cycle.
fn manifests_in(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in directory.read_dir()? {
        let path = entry?.path();
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        let is_manifest = path.extension().is_some_and(|end| end == "yaml" || end == "yml" || end == "json");
        let is_wanted = if path.is_dir() { !path.is_symlink() } else { is_manifest };
        if is_wanted && !is_hidden {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

fn parse(text: &str) -> anyhow::Result<Vec<Value>> {
    let documents: Vec<Value> = serde_saphyr::from_multiple(text)?;
    Ok(documents.into_iter().flat_map(items).collect())
}

/// Returns the items of a List, or the object itself if it is not a List. An empty document yields no objects.
fn items(object: Value) -> Vec<Value> {
    match object {
        Value::Null => vec![],
        Value::Object(mut map) if map.get("kind").is_some_and(|kind| kind == "List") => match map.remove("items") {
            Some(Value::Array(list)) => list.into_iter().flat_map(items).collect(),
            _ => vec![],
        },
        object => vec![object],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_parsed_from_multi_document_yaml_list_objects_and_json() {
        let text = "# pools\n---\nkind: A\n---\n---\nkind: List\nitems: [{kind: B}, {kind: C}]\n";
        let kinds: Vec<Value> = parse(text).unwrap().into_iter().map(|object| object["kind"].clone()).collect();
        assert_eq!(kinds, ["A", "B", "C"]);
        assert_eq!(parse(r#"{"kind": "List", "items": [{"kind": "A"}]}"#).unwrap().len(), 1);
        assert_eq!(parse("").unwrap(), Vec::<Value>::new());
    }

    #[test]
    fn parse_error_includes_file_and_line() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pools.yaml");
        std::fs::write(&file, "kind: A\n  b: [").unwrap();
        let error = format!("{:#}", read(&[file]).unwrap_err());
        assert!(error.contains("pools.yaml") && error.contains("line"), "{error}");
    }

    #[test]
    fn directory_yields_visible_manifests_recursively_by_name() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["c.json", "a.yaml", "b/pool.yml", "README.md", ".github/ci.yaml"] {
            let file = dir.path().join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, format!("kind: {name}")).unwrap();
        }
        let kinds: Vec<Value> = read(&[dir.path().into()]).unwrap().iter().map(|one| one["kind"].clone()).collect();
        assert_eq!(kinds, ["a.yaml", "b/pool.yml", "c.json"]);
    }
}
