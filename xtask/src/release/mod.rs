//! `cargo xtask release`: all files of a release, so that installing needs no build.
//!
//! What names the place that they will lie in (manifests, chart, plugin, notes) gets it from the caller. So nothing in a release has to
//! be filled in, and nothing in the repository names an owner.

mod sbom;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use serde_json::json;

use crate::image::{
    self, Platform,
    archive::{Tar, compressed, sha256},
};
use crate::setup::{self, Need};
use crate::workspace::{Profile, Workspace};
use crate::{build, demo, kube};

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Where the image will be, without a tag, such as ghcr.io/OWNER/announcer
    #[arg(long)]
    image: String,
    /// Where these files will be, such as `https://github.com/OWNER/REPOSITORY/releases/download/v0.2.0`
    #[arg(long)]
    url: String,
    /// Kinds of machines, separated by commas; default: all
    #[arg(long, value_delimiter = ',')]
    platform: Vec<Platform>,
    /// Leave out the image, which takes most of the time
    #[arg(long)]
    without_image: bool,
}

impl Options {
    /// Where the workflow pushes the chart: beside the image.
    fn charts(&self) -> String {
        format!("{}/charts", self.image.rsplit_once('/').map_or(self.image.as_str(), |(registry, _)| registry))
    }

    /// The chart's README, with nothing left to fill in.
    fn chart_page(&self) -> String {
        let page = include_str!("../../../deploy/chart/README.md");
        page.replace("ghcr.io/OWNER/charts", &self.charts()).replace("<your registry>/announcer", &self.image)
    }
}

/// Writes the release to target/release/files and prints that path.
///
/// # Errors
/// Something does not build, or a file cannot be written.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let files = workspace.binary(Profile::Release, "files");
    write_files(workspace, options, &files, Profile::Release)?;
    println!("{}", files.display());
    Ok(())
}

/// Writes what a release has beside its image, for tests whose nodes have a registry on loopback.
///
/// # Errors
/// As [`run`].
pub(crate) fn for_tests(workspace: &Workspace) -> Result<()> {
    let files = workspace.binary(Profile::Debug, "release-files");
    let (image, url) = ("localhost:5000/announcer".to_owned(), files.display().to_string());
    let options = Options { image, url, platform: Vec::new(), without_image: true };
    write_files(workspace, &options, &files, Profile::Debug)
}

/// `profile`: how the image's program is built.
fn write_files(workspace: &Workspace, options: &Options, files: &Path, profile: Profile) -> Result<()> {
    if files.exists() {
        fs::remove_dir_all(files).with_context(|| format!("cannot empty {}", files.display()))?;
    }
    fs::create_dir_all(files)?;
    let write = |name: &str, content: &[u8]| {
        let path = files.join(name);
        fs::write(&path, content).with_context(|| format!("cannot write {}", path.display()))
    };
    if !options.without_image {
        let platforms = if options.platform.is_empty() { &Platform::ALL[..] } else { &options.platform };
        fs::copy(image::build_archive(workspace, platforms)?, files.join("announcer-image.tar"))?;
    }
    for (name, overlay) in
        [("install.yaml", "base"), ("install-talos.yaml", "overlays/talos"), ("cleanup.yaml", "cleanup")]
    {
        write(name, manifests(workspace, overlay, &options.image)?.as_bytes())?;
    }
    write("operators.yaml", manifests(workspace, "operators", &options.image)?.as_bytes())?;
    write(&format!("announcer-chart-{VERSION}.tgz"), &chart(workspace, options)?)?;
    let plugin = plugin(workspace)?;
    write("kubectl-announcer.tar.gz", &plugin)?;
    write("kubectl-announcer.krew.yaml", krew(&options.url, &sha256(&plugin)).as_bytes())?;
    write("sbom.spdx.json", &sbom::write(workspace)?)?;
    // Only an image for this machine's processor has a program that runs here.
    let is_own = options.platform.is_empty() || options.platform.iter().any(|platform| platform.is_own());
    if matches!(profile, Profile::Debug) || (is_own && !options.without_image) {
        let programs = [workspace.binary(profile, "announcer-static"), build::demo_program(workspace, profile)?];
        write("announcer-manual.tar.gz", &manual(&programs[0])?)?;
        for (built, name) in programs.iter().zip(demo::released_programs()) {
            fs::copy(built, files.join(name)).with_context(|| format!("cannot copy {}", built.display()))?;
        }
    }
    write("INSTALL.md", notes(options)?.as_bytes())?;
    write("sha256sums.txt", sums(files)?.as_bytes())
}

/// What `kubectl apply -f` installs, with the image where it will be.
fn manifests(workspace: &Workspace, overlay: &str, image: &str) -> Result<String> {
    // A kustomization needs a directory of its own, and takes relative paths alone.
    let directory = workspace.binary(Profile::Release, "kustomization");
    fs::create_dir_all(&directory)?;
    let up = "../".repeat(directory.canonicalize()?.components().count() - 1);
    let deploy = workspace.root().join("deploy").join(overlay).canonicalize()?;
    let kustomization = json!({
        "apiVersion": "kustomize.config.k8s.io/v1beta1",
        "kind": "Kustomization",
        "resources": [format!("{up}{}", deploy.strip_prefix("/")?.display())],
        "images": [{"name": "announcer", "newName": image, "newTag": VERSION}],
    });
    fs::write(directory.join("kustomization.yaml"), kustomization.to_string())?;
    let output =
        Command::new(kubectl(workspace)?).arg("kustomize").arg(&directory).output().context("running kubectl")?;
    fs::remove_dir_all(&directory)?;
    ensure!(output.status.success(), "kubectl kustomize: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).context("kubectl kustomize gave no text")
}

/// The machine's kubectl, or the lab's.
fn kubectl(workspace: &Workspace) -> Result<PathBuf> {
    let is_there = Command::new("kubectl").args(["version", "--client"]).output().is_ok_and(|o| o.status.success());
    if is_there {
        return Ok("kubectl".into());
    }
    setup::run(workspace, &[Need::Kube])?;
    Ok(kube::assets(workspace)?.join("kubectl"))
}

/// The chart as `helm install` and `helm push` take it, with the image where it will be.
fn chart(workspace: &Workspace, options: &Options) -> Result<Vec<u8>> {
    let root = workspace.root().join("deploy/chart");
    let mut tar = Tar::new();
    for file in files_below(&root)? {
        let mut content = fs::read(&file)?;
        let name = file.strip_prefix(&root)?.display().to_string();
        if name == "values.yaml" {
            content = with_image(&String::from_utf8(content)?, &options.image)?.into_bytes();
        } else if name == "README.md" {
            content = options.chart_page().into_bytes();
        }
        tar.add(&format!("announcer/{name}"), 0o644, &content)?;
    }
    compressed(&tar.finish()?)
}

fn with_image(values: &str, image: &str) -> Result<String> {
    const LINE: &str = "  repository: announcer\n";
    if values.matches(LINE).count() != 1 {
        bail!("deploy/chart/values.yaml has no line {LINE:?}, in which the release names its image");
    }
    Ok(values.replace(LINE, &format!("  repository: {image}\n")))
}

/// Every file, in a fixed order.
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

fn plugin(workspace: &Workspace) -> Result<Vec<u8>> {
    let mut tar = Tar::new();
    tar.add("kubectl-announcer", 0o755, &fs::read(workspace.root().join("deploy/kubectl-announcer"))?)?;
    tar.add("LICENSE", 0o644, &fs::read(workspace.root().join("LICENSE-MIT"))?)?;
    compressed(&tar.finish()?)
}

/// Man pages and the shells' completions, as the program writes them.
fn manual(program: &Path) -> Result<Vec<u8>> {
    let ask = |command: &mut Command| {
        let output = command.output().with_context(|| format!("running {}", program.display()))?;
        ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(output.stdout)
    };
    let mut tar = Tar::new();
    for (shell, name) in [("bash", "announcer.bash"), ("fish", "announcer.fish"), ("zsh", "_announcer")] {
        tar.add(&format!("completions/{name}"), 0o644, &ask(Command::new(program).args(["completions", shell]))?)?;
    }
    let pages = program.with_file_name("man1");
    ask(Command::new(program).arg("man").arg(&pages))?;
    for page in files_below(&pages)? {
        tar.add(&format!("man1/{}", page.strip_prefix(&pages)?.display()), 0o644, &fs::read(&page)?)?;
    }
    fs::remove_dir_all(&pages)?;
    compressed(&tar.finish()?)
}

/// The plugin's manifest for krew, kubectl's plugin manager: `kubectl krew install --manifest-url …`.
fn krew(url: &str, sha256: &str) -> String {
    let platform = |os: &str| {
        json!({
            "selector": {"matchLabels": {"os": os}},
            "uri": format!("{url}/kubectl-announcer.tar.gz"),
            "sha256": sha256,
            "bin": "kubectl-announcer",
        })
    };
    let manifest = json!({
        "apiVersion": "krew.googlecontainertools.github.com/v1alpha2",
        "kind": "Plugin",
        "metadata": {"name": "announcer"},
        "spec": {
            "version": format!("v{VERSION}"),
            "shortDescription": "See and explain LoadBalancer addresses on bare metal",
            "description": "Runs announcer's commands in its pods: status, explain, vips, services, pools.",
            "platforms": [platform("linux"), platform("darwin")],
        },
    });
    // JSON is YAML.
    format!("{manifest:#}\n")
}

/// How to install this very release.
fn notes(options: &Options) -> Result<String> {
    let (Options { image, url, .. }, charts, page) = (options, options.charts(), options.chart_page());
    let section = |title: &str| {
        let found = page.split("\n## ").find(|section| section.starts_with(title));
        found.with_context(|| format!("deploy/chart/README.md has no section {title:?}, which the notes repeat"))
    };
    Ok(format!(
        "    release={url}\n    \
         kubectl apply --server-side -f $release/install.yaml    # on Talos Linux: install-talos.yaml\n    \
         kubectl -n announcer-system rollout status ds/announcer\n    \
         kubectl krew install --manifest-url $release/kubectl-announcer.krew.yaml\n\n\
         Or with Helm, on Talos Linux with `--set k8sServiceHost=localhost --set k8sServicePort=7445`:\n\n    \
         kubectl create namespace announcer-system\n    \
         kubectl label namespace announcer-system pod-security.kubernetes.io/enforce=privileged\n    \
         helm install announcer oci://{charts}/announcer --version {VERSION} --namespace announcer-system\n\n\
         The chart is a file too: {url}/announcer-chart-{VERSION}.tgz. The image is `{image}:{VERSION}`.\n\
         `sha256sum --check --ignore-missing sha256sums.txt` checks the files that you have fetched.\n\n## {}\n## {}",
        section("Flux")?,
        section("Argo CD")?
    ))
}

/// As `sha256sum --check` reads them.
fn sums(files: &Path) -> Result<String> {
    let line = |path: PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(format!("{}  {name}\n", sha256(&fs::read(&path)?)))
    };
    files_below(files)?.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_names_its_own_place_everywhere() {
        let options = Options {
            image: "ghcr.io/someone/announcer".to_owned(),
            url: "https://example.org/v1".to_owned(),
            platform: vec![],
            without_image: true,
        };
        let notes = notes(&options).unwrap();
        assert!(notes.contains("    release=https://example.org/v1\n"), "{notes}");
        assert!(notes.contains("repoURL: ghcr.io/someone/charts\n"), "{notes}");
        for text in [&notes, &options.chart_page()] {
            assert!(!text.contains('<') && !text.contains("OWNER"), "{text}");
        }
        assert!(notes.contains(" oci://ghcr.io/someone/charts/announcer --version "), "{notes}");
        let krew: serde_json::Value = serde_json::from_str(&krew(&options.url, "abc")).unwrap();
        assert_eq!(krew["spec"]["platforms"][1]["uri"], "https://example.org/v1/kubectl-announcer.tar.gz");
        let values = fs::read_to_string(Workspace::find().root().join("deploy/chart/values.yaml")).unwrap();
        assert!(with_image(&values, &options.image).unwrap().contains("repository: ghcr.io/someone/announcer\n"));
        assert!(with_image("image: {}\n", &options.image).is_err());
    }
}
