//! `cargo xtask release`: builds all release artifacts.
//!
//! The caller provides the image name and the URLs, which are substituted into the manifests, the chart, the krew
//! manifest and the notes. A release therefore has no placeholders, and the release of a fork names the fork's
//! owner. The manifests and the chart name the image by digest, so moving its tag does not change what is installed.

pub(crate) mod placeholders;
mod plugin;
mod sbom;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use serde_json::{Value, json};

use crate::image::{
    self, Builder, Platform,
    archive::{Tar, compressed, digest_in, sha256},
};
use crate::setup::{self, Need};
use crate::workspace::{Profile, Workspace};
use crate::{build, demo, kube};

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Image name to publish under, without a tag, such as ghcr.io/OWNER/announcer
    #[arg(long)]
    image: String,
    /// Download URL of the release files, such as `https://github.com/OWNER/REPOSITORY/releases/download/v0.3.0`
    #[arg(long)]
    url: String,
    /// URL of the repository, such as `https://github.com/OWNER/REPOSITORY`; the image and the chart name it as their source
    #[arg(long, value_name = "URL")]
    source: String,
    /// Comma-separated platforms to build for (default: all)
    #[arg(long, value_delimiter = ',')]
    platform: Vec<Platform>,
    /// Skip the image, which takes most of the build time. The manifests and the chart then name no digest
    #[arg(long)]
    without_image: bool,
    /// Directory of kubectl plugin binaries, such as darwin-arm64/kubectl-announcer (default: build one for this machine)
    #[arg(long, value_name = "DIRECTORY")]
    plugins: Option<PathBuf>,
}

impl Options {
    /// Returns the OCI repository that the release workflow pushes the Helm chart to, in the same registry as the
    /// image.
    fn charts(&self) -> String {
        format!("{}/charts", self.image.rsplit_once('/').map_or(self.image.as_str(), |(registry, _)| registry))
    }

    /// Adapts a page of the repository to this release's chart. In a fork, the page can name another owner's chart.
    fn with_charts(&self, page: &str) -> String {
        const HOST: &str = "ghcr.io/";
        let mut text = placeholders::without_instructions(page);
        let names = page.split(HOST).skip(1).filter_map(|rest| rest.split_once('/'));
        for (owner, _) in names.filter(|(_, name)| name.starts_with("charts")) {
            text = text.replace(&format!("{HOST}{owner}/charts"), &self.charts());
        }
        text
    }

    /// Adapts the chart's README, whose relative links would be dead outside the repository.
    fn chart_readme(&self, readme: &str) -> String {
        self.with_charts(readme).replace("](../../", &format!("]({}/blob/v{VERSION}/", self.source))
    }
}

/// Writes the release to target/release/files and prints that path.
///
/// # Errors
/// Fails if a build fails or a file cannot be written.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let files = workspace.binary(Profile::Release, "files");
    let platforms = if options.platform.is_empty() { &Platform::ALL[..] } else { &options.platform };
    let build = || image::build_archive(workspace, Builder::Native, platforms, Some(&options.source));
    let archive = (!options.without_image).then(build).transpose()?;
    write_files(workspace, options, archive.as_deref(), &files, Profile::Release)?;
    println!("{}", files.display());
    Ok(())
}

/// Writes the release files for tests that use a registry on loopback. They name the image of [`image::for_tests`], but
/// do not include it.
///
/// # Errors
/// Fails if a build fails or a file cannot be written.
pub(crate) fn for_tests(workspace: &Workspace) -> Result<()> {
    let files = workspace.binary(Profile::Debug, "release-files");
    let (image, url) = ("localhost:5000/announcer".to_owned(), files.display().to_string());
    let source = "https://example.org/announcer".to_owned();
    let options = Options { image, url, source, platform: Vec::new(), without_image: true, plugins: None };
    write_files(workspace, &options, Some(&workspace.image(Profile::Debug, "announcer")), &files, Profile::Debug)
}

/// Writes the release into `files`. `archive` is the image, and `profile` is the build profile of the binaries.
fn write_files(
    workspace: &Workspace,
    options: &Options,
    archive: Option<&Path>,
    files: &Path,
    profile: Profile,
) -> Result<()> {
    if files.exists() {
        fs::remove_dir_all(files).with_context(|| format!("cannot remove {}", files.display()))?;
    }
    fs::create_dir_all(files)?;
    let write = |name: &str, content: &[u8]| {
        let path = files.join(name);
        fs::write(&path, content).with_context(|| format!("cannot write {}", path.display()))
    };
    let digest = archive.map(digest_in).transpose()?;
    let tag = digest.map_or_else(|| VERSION.to_owned(), |digest| format!("{VERSION}@{digest}"));
    if let Some(archive) = archive.filter(|_| !options.without_image) {
        fs::copy(archive, files.join("announcer-image.tar"))?;
    }
    for (name, overlay) in
        [("install.yaml", "base"), ("install-talos.yaml", "overlays/talos"), ("cleanup.yaml", "cleanup")]
    {
        write(name, manifests(workspace, overlay, &options.image, &tag)?.as_bytes())?;
    }
    write("viewers.yaml", manifests(workspace, "viewers", &options.image, &tag)?.as_bytes())?;
    write("operators.yaml", manifests(workspace, "operators", &options.image, &tag)?.as_bytes())?;
    write(&format!("announcer-chart-{VERSION}.tgz"), &chart(workspace, options, &tag)?)?;
    let plugins = match &options.plugins {
        Some(directory) => plugin::Binary::all_in(directory)?,
        None => vec![plugin::Binary::native(build::plugin(workspace, profile)?)?],
    };
    for (name, content) in plugin::files(workspace, &plugins, &options.url)? {
        write(&name, &content)?;
    }
    write("sbom.spdx.json", &sbom::write(workspace)?)?;
    // Generating the man pages requires a binary for the host architecture.
    let is_native = options.platform.is_empty() || options.platform.iter().any(|platform| platform.is_native());
    if matches!(profile, Profile::Debug) || (is_native && !options.without_image) {
        let programs = [workspace.binary(profile, "announcer-static"), build::demo_program(workspace, profile)?];
        write("announcer-manual.tar.gz", &manual(&programs[0])?)?;
        for (built, name) in programs.iter().zip(demo::released_programs()) {
            fs::copy(built, files.join(name)).with_context(|| format!("cannot copy {}", built.display()))?;
        }
    }
    write("INSTALL.md", notes(options, &tag)?.as_bytes())?;
    write("sha256sums.txt", sums(files)?.as_bytes())
}

/// Renders the kustomize directory `overlay`, a path below deploy/, with the agent's image set to the release's image.
/// `tag` may end in a digest.
fn manifests(workspace: &Workspace, overlay: &str, image: &str, tag: &str) -> Result<String> {
    kustomize(workspace, |deploy| {
        json!({
            "resources": [format!("{deploy}/{overlay}")],
            "images": [{"name": "announcer", "newName": image, "newTag": tag}],
        })
    })
}

/// Renders a kustomization with `kubectl kustomize`. The `overlay` function receives the relative path of the deploy
/// directory and returns the kustomization.
///
/// # Errors
/// Fails if the kustomization cannot be written or `kubectl kustomize` rejects it.
pub(crate) fn kustomize(workspace: &Workspace, overlay: impl FnOnce(&str) -> Value) -> Result<String> {
    // kustomize needs a directory for the kustomization, and rejects absolute resource paths.
    let directory = workspace.binary(Profile::Release, "kustomization");
    fs::create_dir_all(&directory)?;
    let up = "../".repeat(directory.canonicalize()?.components().count() - 1);
    let deploy = workspace.root().join("deploy").canonicalize()?;
    let mut kustomization = overlay(&format!("{up}{}", deploy.strip_prefix("/")?.display()));
    kustomization["apiVersion"] = "kustomize.config.k8s.io/v1beta1".into();
    kustomization["kind"] = "Kustomization".into();
    fs::write(directory.join("kustomization.yaml"), kustomization.to_string())?;
    let output =
        Command::new(kubectl(workspace)?).arg("kustomize").arg(&directory).output().context("cannot run kubectl")?;
    fs::remove_dir_all(&directory)?;
    ensure!(output.status.success(), "kubectl kustomize failed: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).context("kubectl kustomize printed invalid UTF-8")
}

/// Returns the kubectl in PATH, or installs the lab's kubectl if there is none.
fn kubectl(workspace: &Workspace) -> Result<PathBuf> {
    let is_installed = Command::new("kubectl").args(["version", "--client"]).output().is_ok_and(|o| o.status.success());
    if is_installed {
        return Ok("kubectl".into());
    }
    setup::run(workspace, &[Need::Kube])?;
    Ok(kube::assets(workspace)?.join("kubectl"))
}

/// Packages the Helm chart with the release's image as its default, and with its source, from which Renovate takes the
/// release notes.
fn chart(workspace: &Workspace, options: &Options, tag: &str) -> Result<Vec<u8>> {
    let root = workspace.root().join("deploy/chart");
    let mut tar = Tar::new();
    for file in files_below(&root)? {
        let text = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let name = file.strip_prefix(&root)?.display().to_string();
        let content = match name.as_str() {
            "Chart.yaml" => format!("{text}home: {0}\nsources: [{0}]\n", json!(options.source)),
            "README.md" => options.chart_readme(&text),
            "values.yaml" => with_image(&text, &options.image, tag)?,
            _ => text,
        };
        tar.add(&format!("announcer/{name}"), 0o644, content.as_bytes())?;
    }
    compressed(&tar.finish()?)
}

/// Sets the image in the chart's values. The digest is part of `image.tag`: in `image.digest`, it would silently
/// override a tag that the user sets.
fn with_image(values: &str, image: &str, tag: &str) -> Result<String> {
    let mut values = values.to_owned();
    for (line, new) in [
        ("  repository: announcer\n", format!("  repository: {image}\n")),
        ("  tag: \"\"\n", format!("  tag: \"{tag}\"\n")),
    ] {
        if values.matches(line).count() != 1 {
            bail!("cannot set the release image: deploy/chart/values.yaml must contain the line {line:?} exactly once");
        }
        values = values.replace(line, &new);
    }
    Ok(values)
}

/// Lists the files in a directory recursively, in sorted order.
fn files_below(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut entries: Vec<PathBuf> =
        fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path())).collect::<std::io::Result<_>>()?;
    entries.sort();
    let mut files = Vec::new();
    for entry in entries {
        if entry.is_dir() { files.extend(files_below(&entry)?) } else { files.push(entry) }
    }
    Ok(files)
}

/// Packages the man pages and shell completions that the binary generates.
fn manual(program: &Path) -> Result<Vec<u8>> {
    let output_of = |command: &mut Command| {
        let output = command.output().with_context(|| format!("cannot run {}", program.display()))?;
        ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(output.stdout)
    };
    let mut tar = Tar::new();
    for (shell, name) in [("bash", "announcer.bash"), ("fish", "announcer.fish"), ("zsh", "_announcer")] {
        tar.add(
            &format!("completions/{name}"),
            0o644,
            &output_of(Command::new(program).args(["completions", shell]))?,
        )?;
    }
    let pages = program.with_file_name("man1");
    output_of(Command::new(program).arg("man").arg(&pages))?;
    for page in files_below(&pages)? {
        tar.add(&format!("man1/{}", page.strip_prefix(&pages)?.display()), 0o644, &fs::read(&page)?)?;
    }
    fs::remove_dir_all(&pages)?;
    compressed(&tar.finish()?)
}

/// Returns the release notes, with the changes and the installation instructions.
fn notes(options: &Options, tag: &str) -> Result<String> {
    let (Options { image, url, .. }, charts) = (options, options.charts());
    let page = options.with_charts(include_str!("../../../docs/guides/helm.md"));
    let changes = changes(include_str!("../../../CHANGELOG.md"), VERSION)
        .with_context(|| format!("cannot write the release notes: CHANGELOG.md has no heading \"## {VERSION}\""))?;
    let section = |title: &str| {
        let found = page.split("\n## ").find(|section| section.starts_with(title));
        found.with_context(|| format!("cannot write the release notes: docs/guides/helm.md has no section {title:?}"))
    };
    Ok(format!(
        "{changes}\n\n## Install\n\n    \
         release={url}\n    \
         kubectl apply --server-side -f $release/install.yaml    # on Talos Linux: install-talos.yaml\n    \
         kubectl -n announcer-system rollout status ds/announcer\n    \
         kubectl krew install --manifest-url $release/kubectl-announcer.krew.yaml\n\n\
         Or install with Helm. On Talos Linux, add `--set k8sServiceHost=localhost --set k8sServicePort=7445`:\n\n    \
         kubectl create namespace announcer-system\n    \
         kubectl label namespace announcer-system pod-security.kubernetes.io/enforce=privileged \
         pod-security.kubernetes.io/warn=privileged\n    \
         helm install announcer oci://{charts}/announcer --version {VERSION} --namespace announcer-system\n\n\
         The chart is also available at {url}/announcer-chart-{VERSION}.tgz. The image is `{image}:{tag}`.\n\
         `sha256sum --check --ignore-missing sha256sums.txt` verifies downloaded files. To verify the signatures and \
         the provenance, see `docs/guides/verify.md` in the repository.\n\n## {}\n## {}",
        section("Flux")?,
        section("Argo CD")?
    ))
}

/// Returns the changelog's section for `version`, without its heading.
fn changes<'a>(changelog: &'a str, version: &str) -> Option<&'a str> {
    let section = changelog.split("\n## ").find(|section| section.split_whitespace().next() == Some(version))?;
    Some(section.split_once('\n')?.1.trim())
}

/// Returns the checksums of all files, in the format of `sha256sum --check`.
fn sums(files: &Path) -> Result<String> {
    let line = |path: PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(format!("{}  {name}\n", sha256(&fs::read(&path)?)))
    };
    files_below(files)?.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use std::io;

    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn release_notes_list_only_changes_of_their_version() {
        let changelog = "# Changelog\n\n## 1.0.10\n\nNew\n\n## 1.0.1 (May)\n\n### Fixes\n\nOne\n\n## 1.0.0\n\nOld\n";
        assert_eq!(changes(changelog, "1.0.1"), Some("### Fixes\n\nOne"));
        assert_eq!(changes(changelog, "1.1.0"), None);
    }

    fn options() -> Options {
        Options {
            image: "ghcr.io/someone/announcer".to_owned(),
            url: "https://example.org/v1".to_owned(),
            source: "https://example.org/lb".to_owned(),
            platform: vec![],
            without_image: true,
            plugins: None,
        }
    }

    /// Returns a file of the packaged chart, which must contain it exactly once.
    fn chart_file(name: &str) -> String {
        let chart = chart(&Workspace::find(), &options(), "1@sha256:abc").unwrap();
        let mut archive = tar::Archive::new(GzDecoder::new(chart.as_slice()));
        let entries = archive.entries().unwrap().map(Result::unwrap);
        let entries = entries.filter(|entry| entry.path().unwrap() == Path::new("announcer").join(name));
        let mut found: Vec<String> = entries.map(|entry| io::read_to_string(entry).unwrap()).collect();
        assert_eq!(found.len(), 1, "{name}");
        found.remove(0)
    }

    #[test]
    fn release_files_use_given_image_and_url() {
        let notes = notes(&options(), "1@sha256:abc").unwrap();
        assert!(notes.contains("ghcr.io/someone/announcer:1@sha256:abc"), "{notes}");
        assert!(notes.contains("    release=https://example.org/v1\n"), "{notes}");
        assert!(notes.contains("repoURL: ghcr.io/someone/charts\n"), "{notes}");
        for text in [&notes, &chart_file("README.md")] {
            assert!(!text.contains('<') && !text.contains("OWNER"), "{text}");
            assert!(text.contains(" oci://ghcr.io/someone/charts/announcer "), "{text}");
        }
        let values = chart_file("values.yaml");
        assert!(
            values.contains("repository: ghcr.io/someone/announcer\n") && values.contains("tag: \"1@sha256:abc\"\n")
        );
        assert!(with_image("image: {}\n", &options().image, "1").is_err());
    }

    #[test]
    fn release_of_fork_names_its_own_chart() {
        let page = options().with_charts("ghcr.io/upstream/tool, oci://ghcr.io/upstream/charts/announcer\n");
        assert_eq!(page, "ghcr.io/upstream/tool, oci://ghcr.io/someone/charts/announcer\n");
    }

    #[test]
    fn released_chart_names_its_source() {
        let chart = chart_file("Chart.yaml");
        assert!(chart.contains("\nsources: [\"https://example.org/lb\"]\n"), "{chart}");
        assert_eq!(chart.matches("\nsources:").count(), 1, "{chart}");
    }

    #[test]
    fn links_in_released_chart_readme_point_to_files_of_tag() {
        let (readme, tag) = (chart_file("README.md"), format!("https://example.org/lb/blob/v{VERSION}/"));
        let links: Vec<&str> = readme.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next()).collect();
        assert!(!links.is_empty(), "{readme}");
        for link in links {
            assert!(link.strip_prefix(&tag).is_some_and(|path| Workspace::find().root().join(path).exists()), "{link}");
        }
    }
}
