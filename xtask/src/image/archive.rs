//! Writes a container image as a reproducible OCI archive, without a container engine. containerd, skopeo, Podman and
//! Docker can read the result.

use std::{fs::File, io::Write as _, path::Path};

use anyhow::{Context as _, Result};
use flate2::{Compression, GzBuilder};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";

/// The directories to create in the image, parents first. The last one contains the binary and is in PATH, so that
/// `kubectl exec` finds the binary.
const DIRECTORIES: [&str; 3] = ["usr/", "usr/local/", "usr/local/bin/"];
/// The image's default user and group, which are unprivileged. The DaemonSet overrides them with UID 0, because
/// capabilities that are added to a container take effect only for root.
const USER: &str = "65532:65532";

/// Image metadata.
#[derive(Debug)]
pub(crate) struct Metadata {
    /// Repository and tag, as `ctr` and `docker` show them: `docker.io/library/announcer:0.3.0`.
    pub(crate) name: String,
    pub(crate) tag: String,
    /// Creation time in RFC 3339 format, or `None` to omit it.
    pub(crate) created: Option<String>,
    /// The `org.opencontainers.image.*` labels, with that prefix omitted from the keys.
    pub(crate) labels: Vec<(&'static str, String)>,
}

/// The image's binary for one architecture.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) name: &'static str,
    /// Default arguments (the image's `Cmd`).
    pub(crate) arguments: &'static [&'static str],
    /// OCI architecture name: `amd64` or `arm64`.
    pub(crate) architecture: &'static str,
    pub(crate) bytes: Vec<u8>,
}

/// Returns the archive and the digest of its image index.
///
/// # Errors
/// Fails if JSON, tar or gzip encoding fails.
pub(crate) fn write(metadata: &Metadata, programs: &[Program]) -> Result<(Vec<u8>, String)> {
    let mut blobs = Blobs::default();
    let labels: Value =
        metadata.labels.iter().map(|(key, value)| (format!("org.opencontainers.image.{key}"), value.clone())).collect();
    let (mut manifests, mut docker) = (Vec::new(), Vec::new());
    for program in programs {
        let [config, layer] = blobs.add_image(metadata, &labels, program)?;
        // Docker's legacy manifest.json supports only one platform per tag.
        if docker.is_empty() {
            docker.push(json!({"Config": path_of(&config), "RepoTags": [metadata.name], "Layers": [path_of(&layer)]}));
        }
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]});
        let mut manifest = blobs.add(MANIFEST, serde_json::to_vec(&manifest)?);
        manifest["platform"] = json!({"os": "linux", "architecture": program.architecture});
        manifests.push(manifest);
    }
    let mut image = blobs.add(
        INDEX,
        serde_json::to_vec(&json!({
            "schemaVersion": 2,
            "mediaType": INDEX,
            "manifests": manifests,
            "annotations": labels,
        }))?,
    );
    let digest = image["digest"].as_str().unwrap_or_default().to_owned();
    image["annotations"] =
        json!({"io.containerd.image.name": metadata.name, "org.opencontainers.image.ref.name": metadata.tag});
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [image]});
    let mut tar = Tar::new();
    tar.add("oci-layout", 0o644, json!({"imageLayoutVersion": "1.0.0"}).to_string().as_bytes())?;
    tar.add("index.json", 0o644, index.to_string().as_bytes())?;
    tar.add("manifest.json", 0o644, Value::from(docker).to_string().as_bytes())?;
    tar.add_directories(&["blobs/", "blobs/sha256/"])?;
    for (digest, blob) in &blobs.0 {
        tar.add(&path_of(digest), 0o644, blob)?;
    }
    Ok((tar.finish()?, digest))
}

/// Returns the digest of the image index in an archive that [`write()`] has produced.
///
/// # Errors
/// Fails if the file cannot be read or is not such an archive.
pub(crate) fn digest_in(path: &Path) -> Result<String> {
    let mut archive = tar::Archive::new(File::open(path).with_context(|| format!("cannot read {}", path.display()))?);
    let index = archive.entries()?.flatten().find(|entry| *entry.path_bytes() == *b"index.json");
    let index: Option<Value> = index.and_then(|entry| serde_json::from_reader(entry).ok());
    let digest = index.and_then(|index| Some(index["manifests"][0]["digest"].as_str()?.to_owned()));
    digest.with_context(|| format!("{} is not an OCI archive; build the image again", path.display()))
}

/// Returns the path of a descriptor's blob in the archive.
fn path_of(descriptor: &Value) -> String {
    format!("blobs/{}", descriptor["digest"].as_str().unwrap_or_default().replace(':', "/"))
}

/// Blobs with their descriptors, in the order in which they were added.
#[derive(Default)]
struct Blobs(Vec<(Value, Vec<u8>)>);

impl Blobs {
    /// Adds a blob and returns its descriptor.
    fn add(&mut self, media_type: &str, blob: Vec<u8>) -> Value {
        let digest = format!("sha256:{}", sha256(&blob));
        let descriptor = json!({"mediaType": media_type, "digest": digest, "size": blob.len()});
        self.0.push((descriptor.clone(), blob));
        descriptor
    }

    /// Adds the image configuration and the layer for one binary, and returns their descriptors.
    fn add_image(&mut self, metadata: &Metadata, labels: &Value, program: &Program) -> Result<[Value; 2]> {
        let mut layer = Tar::new();
        layer.add_directories(&DIRECTORIES)?;
        let path = format!("{}{}", DIRECTORIES[2], program.name);
        layer.add(&path, 0o755, &program.bytes)?;
        let layer = layer.finish()?;
        let mut config = json!({
            "architecture": program.architecture,
            "os": "linux",
            "config": {
                "User": USER,
                "Env": [format!("PATH=/{}", DIRECTORIES[2].trim_end_matches('/'))],
                "Entrypoint": [format!("/{path}")],
                "Cmd": program.arguments,
                "Labels": labels,
            },
            "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", sha256(&layer))]},
        });
        if let Some(created) = &metadata.created {
            config["created"] = created.as_str().into();
        }
        Ok([self.add(CONFIG, serde_json::to_vec(&config)?), self.add(LAYER, compressed(&layer)?)])
    }
}

/// A reproducible tar archive: all entries are owned by root and have an mtime of 0.
pub(crate) struct Tar(tar::Builder<Vec<u8>>);

impl Tar {
    pub(crate) fn new() -> Self {
        Self(tar::Builder::new(Vec::new()))
    }

    /// Adds a file.
    ///
    /// # Errors
    /// Fails if the path is not valid in a tar archive.
    pub(crate) fn add(&mut self, path: &str, mode: u32, content: &[u8]) -> Result<()> {
        self.entry(path, mode, tar::EntryType::Regular, content)
    }

    fn add_directories(&mut self, paths: &[&str]) -> Result<()> {
        paths.iter().try_for_each(|path| self.entry(path, 0o755, tar::EntryType::Directory, &[]))
    }

    fn entry(&mut self, path: &str, mode: u32, kind: tar::EntryType, content: &[u8]) -> Result<()> {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(content.len() as u64);
        header.set_mtime(0);
        header.set_uid(0);
        header.set_gid(0);
        self.0.append_data(&mut header, path, content).with_context(|| format!("cannot add {path} to the archive"))
    }

    /// Returns the finished archive.
    ///
    /// # Errors
    /// Fails if the end-of-archive marker cannot be written.
    pub(crate) fn finish(self) -> Result<Vec<u8>> {
        self.0.into_inner().context("cannot finish the archive")
    }
}

/// Compresses with gzip, without a file name or timestamp. Layers are compressed here so that pushing does not change
/// their digest.
///
/// # Errors
/// Fails if the encoder reports an error.
pub(crate) fn compressed(bytes: &[u8]) -> Result<Vec<u8>> {
    let mut writer = GzBuilder::new().mtime(0).write(Vec::new(), Compression::best());
    writer.write_all(bytes).context("cannot compress a layer")?;
    writer.finish().context("cannot compress a layer")
}

/// Returns the SHA-256 digest in hexadecimal.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Read as _;

    use super::*;

    fn archive(programs: &[(&'static str, &[u8])]) -> (Vec<u8>, String) {
        let metadata = Metadata {
            name: "docker.io/library/announcer:1.2.3".to_owned(),
            tag: "1.2.3".to_owned(),
            created: Some("2026-01-02T03:04:05Z".to_owned()),
            labels: vec![("version", "1.2.3".to_owned())],
        };
        let program = |(architecture, bytes): &(&'static str, &[u8])| Program {
            name: "announcer",
            arguments: &[],
            architecture,
            bytes: bytes.to_vec(),
        };
        write(&metadata, &programs.iter().map(program).collect::<Vec<_>>()).unwrap()
    }

    fn files(tar: &[u8]) -> BTreeMap<String, Vec<u8>> {
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(tar).entries().unwrap() {
            let mut entry = entry.unwrap();
            let mut content = Vec::new();
            entry.read_to_end(&mut content).unwrap();
            files.insert(entry.path().unwrap().display().to_string(), content);
        }
        files
    }

    /// Returns a descriptor's blob after verifying its digest and size.
    fn blob<'a>(files: &'a BTreeMap<String, Vec<u8>>, descriptor: &Value) -> &'a [u8] {
        let blob = &files[&path_of(descriptor)];
        assert_eq!(descriptor["digest"], format!("sha256:{}", sha256(blob)));
        assert_eq!(descriptor["size"], blob.len());
        blob
    }

    fn parsed(files: &BTreeMap<String, Vec<u8>>, descriptor: &Value) -> Value {
        serde_json::from_slice(blob(files, descriptor)).unwrap()
    }

    #[test]
    fn archive_is_reproducible_and_digest_depends_on_content() {
        let one = archive(&[("amd64", b"program")]);
        assert_eq!(one, archive(&[("amd64", b"program")]));
        assert_ne!(one.1, archive(&[("amd64", b"another")]).1);
    }

    #[test]
    fn image_index_references_binary_for_each_platform() {
        let programs: [(&str, &[u8]); 2] = [("amd64", b"for amd64"), ("arm64", b"for arm64")];
        let (tar, digest) = archive(&programs);
        let files = files(&tar);
        assert_eq!(files["oci-layout"], br#"{"imageLayoutVersion":"1.0.0"}"#);
        let index: Value = serde_json::from_slice(&files["index.json"]).unwrap();
        let image = &index["manifests"][0];
        assert_eq!(image["digest"], digest);
        assert_eq!(image["annotations"]["io.containerd.image.name"], "docker.io/library/announcer:1.2.3");
        assert_eq!(image["annotations"]["org.opencontainers.image.ref.name"], "1.2.3");
        let platforms = parsed(&files, image);
        let docker: Value = serde_json::from_slice(&files["manifest.json"]).unwrap();
        let first = parsed(&files, &platforms["manifests"][0]);
        assert_eq!(docker[0]["Config"], path_of(&first["config"]));
        for (at, (architecture, program)) in programs.iter().enumerate() {
            let descriptor = &platforms["manifests"][at];
            assert_eq!(descriptor["platform"], json!({"os": "linux", "architecture": architecture}));
            let manifest = parsed(&files, descriptor);
            let config = parsed(&files, &manifest["config"]);
            assert_eq!(config["architecture"], *architecture);
            assert_eq!(config["config"]["Labels"]["org.opencontainers.image.version"], "1.2.3");
            let mut layer = Vec::new();
            flate2::read::GzDecoder::new(blob(&files, &manifest["layers"][0])).read_to_end(&mut layer).unwrap();
            assert_eq!(config["rootfs"]["diff_ids"], json!([format!("sha256:{}", sha256(&layer))]));
            let entrypoint = config["config"]["Entrypoint"][0].as_str().unwrap();
            assert_eq!(self::files(&layer)[entrypoint.trim_start_matches('/')], *program);
        }
    }
}
