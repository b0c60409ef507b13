//! Reads Kubernetes objects from files, as `kubectl` does.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::Context;
use serde_json::Value;

/// The contents of the files that the user has passed.
#[derive(Debug, Default)]
pub(super) struct Files {
    pub(super) objects: Vec<Value>,
    /// The files in directories that cannot be read or parsed, such as the templates of a Helm chart.
    pub(super) skipped: Vec<PathBuf>,
}

/// Why a file is in [`Files::skipped`], and what to do about it.
pub(super) const SKIPPED: &str = "skipped because it is not readable YAML; pass it alone to see the error, or render \
    it first if it is a template";

/// Reads all objects from the files and directories in order, flattening Lists. `-` is standard input.
///
/// # Errors
/// Fails if a directory cannot be listed, or if a file in `paths` itself cannot be read or is not valid YAML. The
/// message includes the file, line and column.
pub(super) fn read(paths: &[PathBuf]) -> anyhow::Result<Files> {
    let mut files = Files::default();
    for path in paths {
        if !path.is_dir() {
            files.objects.extend(read_file(path)?);
            continue;
        }
        for file in manifests_in(path).with_context(|| format!("cannot list {}", path.display()))? {
            match read_file(&file) {
                Ok(objects) => files.objects.extend(objects),
                Err(_) => files.skipped.push(file),
            }
        }
    }
    Ok(files)
}

fn read_file(file: &Path) -> anyhow::Result<Vec<Value>> {
    let text = if file.as_os_str() == "-" { io::read_to_string(io::stdin()) } else { fs::read_to_string(file) };
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    parse(&text).with_context(|| format!("cannot parse {} as Kubernetes YAML", file.display()))
}

/// Lists the YAML and JSON files in `directory` and its subdirectories by name. Skips hidden entries, and links to
/// directories, which can form a cycle.
fn manifests_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in directory.read_dir()? {
        let path = entry?.path();
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        let is_manifest = path.extension().is_some_and(|end| end == "yaml" || end == "yml" || end == "json");
        if is_hidden {
            continue;
        }
        if path.is_dir() && !path.is_symlink() {
            paths.extend(manifests_in(&path)?);
        } else if is_manifest {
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
        fs::write(&file, "kind: A\n  b: [").unwrap();
        let error = format!("{:#}", read(&[file]).unwrap_err());
        assert!(error.contains("pools.yaml") && error.contains("line"), "{error}");
    }

    #[test]
    fn directory_yields_visible_manifests_recursively_by_name() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["c.json", "a.yaml", "b/pool.yml", "README.md", ".github/ci.yaml"] {
            let file = dir.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("kind: {name}")).unwrap();
        }
        let files = read(&[dir.path().into()]).unwrap();
        let kinds: Vec<Value> = files.objects.iter().map(|one| one["kind"].clone()).collect();
        assert_eq!(kinds, ["a.yaml", "b/pool.yml", "c.json"]);
    }

    #[test]
    fn unparsable_files_in_directory_are_listed_and_affect_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let [template, binary, pool] = ["a.yaml", "b.json", "c.yaml"].map(|name| dir.path().join(name));
        fs::write(&template, "{{- if .Values.enabled }}\nkind: Service\n{{- end }}\n").unwrap();
        fs::write(&binary, [0xff, 0xfe]).unwrap();
        fs::write(pool, "kind: Pool").unwrap();
        let files = read(&[dir.path().into()]).unwrap();
        assert_eq!(files.objects, [serde_json::json!({"kind": "Pool"})]);
        assert_eq!(files.skipped, [template, binary]);
    }
}
