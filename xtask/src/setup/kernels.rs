//! Downloads Debian kernels for the VM tests, with a separate apt configuration that leaves the host's unchanged. If a
//! kernel is unavailable, the reason is recorded and its tests are skipped.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, anyhow, bail};

use crate::progress;
use crate::workspace::Workspace;

/// A kernel series and the Debian suite that has its latest version. The security suites are used because they are
/// small and contain every kernel of their release.
struct Series {
    name: &'static str,
    archive: &'static str,
    suite: &'static str,
}

const SERIES: [Series; 3] = [
    Series { name: "6.1", archive: "debian-security", suite: "bookworm-security" },
    Series { name: "6.12", archive: "debian-security", suite: "trixie-security" },
    Series { name: "newest", archive: "debian", suite: "sid" },
];

/// The metapackage that depends on the latest cloud kernel.
const PACKAGE: &str = "linux-image-cloud-amd64";
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// Kernel modules that the tests may load. Their dependencies are included automatically.
const MODULES: [&str; 12] = [
    "virtio_pci",
    "virtio_net",
    "vmxnet3",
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

/// Downloads missing kernels. Returns whether anything changed.
///
/// # Errors
/// Fails if the target directory is not writable.
pub(crate) fn ensure(workspace: &Workspace) -> Result<bool> {
    let mut changed = false;
    let modules = MODULES.join(" ");
    for series in &SERIES {
        let dir = workspace.kernels().join(series.name);
        // Download again if the module list has changed since the last setup.
        let asked = dir.join("asked");
        if dir.join("release").is_file() && fs::read_to_string(&asked).is_ok_and(|asked| asked == modules) {
            continue;
        }
        changed = true;
        eprintln!("setup: downloading kernel {} from Debian {} into {}", series.name, series.suite, dir.display());
        // Remove leftovers from an interrupted run.
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        if let Err(error) = series.fetch(&dir) {
            let reason = format!("{error:#}");
            eprintln!("kernel {} is unavailable: {reason}", series.name);
            let first = reason.lines().next().unwrap_or_default();
            write(&dir.join("unavailable"), first)?;
        }
        write(&asked, &modules)?;
        // Keep only the files that the tests boot.
        let _ = fs::remove_dir_all(dir.join("fetched"));
    }
    Ok(changed)
}

impl Series {
    /// Downloads the kernel, and writes `vmlinuz`, `modules/*.ko` and `modules.dep` to `dir`. Writes the `release` file
    /// last, to mark the download as complete.
    fn fetch(&self, dir: &Path) -> Result<()> {
        if std::env::consts::ARCH != "x86_64" {
            bail!("the kernels for the VM tests require an amd64 host");
        }
        let fetched = dir.join("fetched");
        let apt = SeparateApt::create(&fetched, self)?;
        apt.run("apt-get", &["update"], "updating the package list")?;
        let image = apt.depends(PACKAGE)?.into_iter().find(|name| is_image(name));
        let image = image.with_context(|| format!("{PACKAGE} in {} does not depend on a kernel image", self.suite))?;
        // Newer kernels are split into several packages, and the image package itself is empty.
        let mut packages = apt.depends(&image)?;
        packages.retain(|name| name.starts_with("linux-binary-") || name.starts_with("linux-modules-"));
        if packages.is_empty() {
            packages.push(image);
        }
        let names: Vec<&str> = packages.iter().map(String::as_str).collect();
        apt.run("apt-get", &[&["download"], names.as_slice()].concat(), &format!("downloading {}", names.join(", ")))?;
        let root = fetched.join("root");
        let mut version = String::new();
        for package in files(&fetched)?.iter().filter(|path| path.extension().is_some_and(|e| e == "deb")) {
            progress::step("unpacking the package", Command::new("dpkg-deb").arg("-x").arg(package).arg(&root))?;
            version = text(Command::new("dpkg-deb").arg("-f").arg(package).arg("Version"))?.trim().to_owned();
        }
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

/// Returns the URL of the host's Debian mirror, without the trailing `/debian`.
fn mirror() -> Result<String> {
    let sites = text(Command::new("apt-get").args(["indextargets", "--format", "$(SITE)", "Created-By: Packages"]))?;
    let mirror = sites.lines().find_map(|site| site.trim_end_matches('/').strip_suffix("/debian"));
    mirror.map(str::to_owned).context(
        "apt has no Debian mirror configured; set ANNOUNCER_DEBIAN_MIRROR to a mirror URL without the trailing \
         /debian",
    )
}

fn is_image(package: &str) -> bool {
    package.strip_prefix("linux-image-").is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}

/// An apt configuration with its own sources, package lists and caches.
struct SeparateApt {
    dir: PathBuf,
    options: Vec<String>,
}

impl SeparateApt {
    fn create(dir: &Path, series: &Series) -> Result<Self> {
        for part in ["lists/partial", "cache/archives/partial"] {
            fs::create_dir_all(dir.join(part)).with_context(|| format!("cannot create {}", dir.display()))?;
        }
        let mirror = std::env::var("ANNOUNCER_DEBIAN_MIRROR").or_else(|_| mirror())?;
        let Series { archive, suite, .. } = series;
        write(&dir.join("sources.list"), &format!("deb [signed-by={KEYRING}] {mirror}/{archive} {suite} main\n"))?;
        let at = |path: &str| dir.join(path).display().to_string();
        let options = [
            ("Dir::Etc::sourcelist", at("sources.list")),
            ("Dir::Etc::sourceparts", "/dev/null".to_owned()),
            ("Dir::Etc::preferences", "/dev/null".to_owned()),
            ("Dir::Etc::preferencesparts", "/dev/null".to_owned()),
            ("Dir::State::lists", at("lists")),
            ("Dir::State::status", "/dev/null".to_owned()),
            ("Dir::Cache", at("cache")),
            ("APT::Architecture", "amd64".to_owned()),
            ("Acquire::Languages", "none".to_owned()),
            ("Acquire::IndexTargets::deb::DEP-11::DefaultEnabled", "false".to_owned()),
        ];
        let options = options.into_iter().flat_map(|(name, value)| ["-o".to_owned(), format!("{name}={value}")]);
        Ok(Self { dir: dir.to_owned(), options: options.collect() })
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.dir).args(&self.options).args(arguments).env("LC_ALL", "C");
        command
    }

    fn run(&self, program: &str, arguments: &[&str], label: &str) -> Result<()> {
        progress::step(label, &mut self.command(program, arguments))
    }

    /// Returns the names of a package's dependencies.
    fn depends(&self, package: &str) -> Result<Vec<String>> {
        let text = text(&mut self.command("apt-cache", &["depends", "--important", package]))?;
        Ok(text.lines().filter_map(|line| Some(line.trim().strip_prefix("Depends: ")?.to_owned())).collect())
    }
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

fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    Ok(paths)
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn output(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.output().with_context(|| format!("cannot start {}", command.get_program().display()))?;
    if !output.status.success() {
        bail!("{command:?} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(output.stdout)
}

fn text(command: &mut Command) -> Result<String> {
    Ok(String::from_utf8_lossy(&output(command)?).into_owned())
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
        assert!(!is_image(PACKAGE));
    }
}
