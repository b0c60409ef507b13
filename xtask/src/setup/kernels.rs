//! Downloads Debian kernels for the VM tests. If a kernel is unavailable, the reason is recorded and its tests are
//! skipped.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, anyhow, bail};

use super::apt::Apt;
use super::io::{files, output, write};
use super::separate_apt::{Archive, SeparateApt};
use crate::workspace::Workspace;

/// A kernel that the VM tests boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Kernel {
    /// Debian 12's kernel, the oldest that announcer is tested with
    #[value(name = "6.1")]
    Oldest,
    /// Debian 13's kernel
    #[value(name = "6.12")]
    Stable,
    /// Debian 13's kernel with the drivers of physical NICs
    Generic,
    /// Debian sid's kernel, which changes without a commit
    Newest,
}

/// A kernel series and the Debian suite that has its latest version. The security suites are used because they are
/// small and contain every kernel of their release.
struct Series {
    name: &'static str,
    archive: Archive,
    suite: &'static str,
    /// The metapackage that depends on the latest kernel.
    package: &'static str,
}

/// The cloud kernel, which is small and boots quickly.
const CLOUD: &str = "linux-image-cloud-amd64";
/// The generic kernel, which also has the drivers of physical NICs.
const GENERIC: &str = "linux-image-amd64";
/// Kernel modules that the tests may load. Their dependencies are included automatically.
const MODULES: [&str; 14] = [
    "virtio_pci",
    "virtio_net",
    "vmxnet3",
    "e1000e",
    "igb",
    "veth",
    "dummy",
    "bridge",
    "bonding",
    "8021q",
    "sch_ingress",
    "cls_bpf",
    "ipip",
    "ip6_tunnel",
];

impl Kernel {
    /// Returns the kernel's name on the command line and in the names of test cases.
    pub(crate) fn name(self) -> &'static str {
        self.series().name
    }

    fn series(self) -> Series {
        use Archive::{Main, Security};
        match self {
            Self::Oldest => Series { name: "6.1", archive: Security, suite: "bookworm-security", package: CLOUD },
            Self::Stable => Series { name: "6.12", archive: Security, suite: "trixie-security", package: CLOUD },
            Self::Generic => Series { name: "generic", archive: Security, suite: "trixie-security", package: GENERIC },
            Self::Newest => Series { name: "newest", archive: Main, suite: "sid", package: CLOUD },
        }
    }

    /// Downloads the kernel if it is missing. Returns whether it was downloaded.
    ///
    /// # Errors
    /// Fails if the target directory is not writable, the user cannot update apt's package lists, or the download fails.
    pub(super) fn ensure(self, workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
        let (series, modules) = (self.series(), MODULES.join(" "));
        let dir = workspace.kernels().join(series.name);
        // Download again if the module list has changed since the last setup.
        let asked = dir.join("asked");
        if dir.join("release").is_file() && fs::read_to_string(&asked).is_ok_and(|asked| asked == modules) {
            return Ok(false);
        }
        if Apt::is_installed() {
            // apt names the host's mirrors only after it has downloaded their package lists.
            apt.update()?;
        }
        eprintln!("setup: downloading kernel {} from Debian {} into {}", series.name, series.suite, dir.display());
        // Remove leftovers from an interrupted run.
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        if let Err(reason) = series.check_availability() {
            eprintln!("kernel {} is unavailable, so its cases will be skipped: {reason}", series.name);
            write(&dir.join("unavailable"), &reason.to_string())?;
            return Ok(false);
        }
        series.fetch(&dir).with_context(|| format!("cannot download kernel {}; try again", series.name))?;
        write(&asked, &modules)?;
        // Keep only the files that the tests boot.
        let _ = fs::remove_dir_all(dir.join("fetched"));
        Ok(true)
    }
}

impl Series {
    /// Checks that this distribution can provide the kernel.
    fn check_availability(&self) -> Result<()> {
        if std::env::consts::ARCH != "x86_64" {
            bail!("the kernels for the VM tests require an amd64 host");
        }
        self.archive.uri().map(drop)
    }

    /// Downloads the kernel, and writes `vmlinuz`, `modules/*.ko` and `modules.dep` to `dir`. Writes the `release` file
    /// last, to mark the download as complete.
    fn fetch(&self, dir: &Path) -> Result<()> {
        let fetched = dir.join("fetched");
        let apt = SeparateApt::create(&fetched, self.archive, self.suite)?;
        let image = apt.depends(self.package)?.into_iter().find(|name| is_image(name));
        let image =
            image.with_context(|| format!("{} in {} does not depend on a kernel image", self.package, self.suite))?;
        // Newer kernels are split into several packages, and the image package itself is empty.
        let mut packages = apt.depends(&image)?;
        packages.retain(|name| name.starts_with("linux-binary-") || name.starts_with("linux-modules-"));
        if packages.is_empty() {
            packages.push(image);
        }
        let names: Vec<&str> = packages.iter().map(String::as_str).collect();
        let root = fetched.join("root");
        let version = apt.unpack(&names, &root)?;
        let modules = [root.join("usr/lib/modules"), root.join("lib/modules")].into_iter().find(|dir| dir.is_dir());
        let modules = modules.context("the kernel package contains no modules")?;
        let modules = files(&modules)?.pop().context("the kernel package contains no modules")?;
        let release = modules.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let kernel = [root.join(format!("boot/vmlinuz-{release}")), modules.join("vmlinuz")];
        let kernel =
            kernel.iter().find(|path| path.is_file()).context("the kernel package contains no kernel image")?;
        fs::copy(kernel, dir.join("vmlinuz")).context("cannot copy the kernel")?;
        copy_modules(&modules, dir)?;
        write(&dir.join("release"), &format!("{release} {version}\n"))
    }
}

fn is_image(package: &str) -> bool {
    package.strip_prefix("linux-image-").is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}

/// Copies [`MODULES`] and their dependencies into `modules/`, uncompressed. Modules that are not found are assumed to
/// be built into the kernel.
///
/// Also writes `modules.dep`, with one `name: dependencies` line per module, in load order.
fn copy_modules(from: &Path, to: &Path) -> Result<()> {
    let mut paths = BTreeMap::new();
    find_modules(&from.join("kernel"), &mut paths)?;
    fs::create_dir_all(to.join("modules")).with_context(|| format!("cannot create {}", to.display()))?;
    let mut needs: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut open: Vec<String> = MODULES.map(String::from).to_vec();
    while let Some(name) = open.pop() {
        let Some(path) = paths.get(&name).filter(|_| !needs.contains_key(&name)) else { continue };
        let module = uncompressed(path)?;
        let depends = depends_of(&module);
        open.extend(depends.iter().cloned());
        let copy = to.join(format!("modules/{name}.ko"));
        fs::write(&copy, &module).with_context(|| format!("cannot write {}", copy.display()))?;
        needs.insert(name, depends);
    }
    let lines = needs.keys().map(|name| {
        let mut before = Vec::new();
        add_needs(name, &needs, &mut before);
        format!("{name}: {}\n", before.join(" "))
    });
    write(&to.join("modules.dep"), &lines.collect::<String>())
}

/// Appends a module's transitive dependencies to `before`, in load order.
fn add_needs(name: &str, needs: &BTreeMap<String, Vec<String>>, before: &mut Vec<String>) {
    for need in needs.get(name).into_iter().flatten().filter(|need| needs.contains_key(*need)) {
        if !before.contains(need) {
            add_needs(need, needs, before);
            before.push(need.clone());
        }
    }
}

/// Indexes module files by module name: the file name without extensions, with hyphens replaced by underscores.
fn find_modules(dir: &Path, found: &mut BTreeMap<String, PathBuf>) -> Result<()> {
    for path in files(dir)? {
        if path.is_dir() {
            find_modules(&path, found)?;
        } else if let Some((name, _)) = path.file_name().and_then(|name| name.to_str()?.split_once(".ko")) {
            found.insert(name.replace('-', "_"), path);
        }
    }
    Ok(())
}

fn uncompressed(path: &Path) -> Result<Vec<u8>> {
    match path.extension().and_then(|ending| ending.to_str()) {
        Some("ko") => fs::read(path).with_context(|| format!("cannot read {}", path.display())),
        Some("xz") => output(Command::new("xz").arg("-dc").arg(path)),
        _ => Err(anyhow!("{} uses an unsupported compression format", path.display())),
    }
}

/// Returns a module's dependencies, from the `depends=a,b` string in its `.modinfo` section.
fn depends_of(module: &[u8]) -> Vec<String> {
    const FIELD: &[u8] = b"\0depends=";
    let Some(at) = module.windows(FIELD.len()).position(|window| window == FIELD) else { return Vec::new() };
    let value = module[at + FIELD.len()..].split(|byte| *byte == 0).next().unwrap_or_default();
    let value = String::from_utf8_lossy(value);
    value.split(',').filter(|name| !name.is_empty()).map(|name| name.replace('-', "_")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_module_dependencies_from_modinfo() {
        let module = b"\x7fELF..license=GPL\0depends=net-failover,veth\0name=virtio_net\0";
        assert_eq!(depends_of(module), ["net_failover", "veth"]);
        assert!(depends_of(b"license=GPL\0depends=\0name=veth\0").is_empty());
        assert!(depends_of(b"").is_empty());
    }

    #[test]
    fn module_dependencies_are_listed_once_in_load_order() {
        let needs = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let known = BTreeMap::from([
            ("a".to_owned(), needs(&["b", "c"])),
            ("b".to_owned(), needs(&["c", "built_in"])),
            ("c".to_owned(), needs(&[])),
        ]);
        let mut before = Vec::new();
        add_needs("a", &known, &mut before);
        assert_eq!(before, ["c", "b"]);
    }

    #[test]
    fn distinguishes_kernel_image_from_metapackage() {
        assert!(is_image("linux-image-6.1.0-58-cloud-amd64"));
        assert!(!is_image(CLOUD));
    }
}
