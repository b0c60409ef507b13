use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::Context;

use crate::support::runner::skip;

/// Names of the kernels that the tests boot, the oldest first. `cargo xtask` fetches those that a run needs.
pub(super) const KERNELS: [&str; 3] = ["6.1", "6.12", "newest"];
/// Name of the kernel that also has the drivers of physical NICs.
pub(super) const GENERIC: &str = "generic";

/// A Linux kernel and its modules, from which a test VM can boot.
#[derive(Debug, Clone)]
pub(super) struct Kernel {
    /// The kernel release and package version.
    pub(super) release: String,
    dir: PathBuf,
    /// The dependencies of each module.
    needs: BTreeMap<String, Vec<String>>,
}

impl Kernel {
    /// Finds the kernel `name`, or skips the case if the distribution cannot provide it.
    pub(super) fn find(name: &str) -> anyhow::Result<Self> {
        let dir = directory()?.join(name);
        let Ok(release) = fs::read_to_string(dir.join("release")) else {
            let why = fs::read_to_string(dir.join("unavailable"))
                .with_context(|| format!("no kernel {name}; run this case through `cargo xtask test vm`"))?;
            return skip(format!("no kernel {name}: {why}"));
        };
        let needs = fs::read_to_string(dir.join("modules.dep")).context("reading the kernel's modules")?;
        Ok(Self { release: release.trim().to_owned(), needs: read_needs(&needs), dir })
    }

    pub(super) fn image(&self) -> PathBuf {
        self.dir.join("vmlinuz")
    }

    /// Returns the modules and their dependencies in load order. Unknown names are assumed to be built in.
    pub(super) fn modules(&self, wanted: &[&str]) -> Vec<String> {
        let mut order: Vec<String> = Vec::new();
        for name in wanted {
            let Some(before) = self.needs.get(*name) else { continue };
            for module in before.iter().map(String::as_str).chain([*name]) {
                if !order.iter().any(|known| known == module) {
                    order.push(module.to_owned());
                }
            }
        }
        order
    }

    /// Returns the names of all modules that `cargo xtask setup` extracted for this kernel.
    pub(super) fn all_modules(&self) -> Vec<&str> {
        self.needs.keys().map(String::as_str).collect()
    }

    pub(super) fn module(&self, name: &str) -> anyhow::Result<Vec<u8>> {
        let path = self.dir.join(format!("modules/{name}.ko"));
        fs::read(&path).with_context(|| path.display().to_string())
    }
}

/// Returns the directory that contains the kernels for the test VMs.
pub(super) fn directory() -> anyhow::Result<PathBuf> {
    from_environment("ANNOUNCER_KERNELS")
}

/// Returns the path of the binary that runs as init in the test VMs.
pub(super) fn guest() -> anyhow::Result<PathBuf> {
    from_environment("ANNOUNCER_GUEST")
}

fn from_environment(name: &str) -> anyhow::Result<PathBuf> {
    let path = env::var_os(name).with_context(|| format!("{name} is not set: run `cargo xtask test vm`"))?;
    Ok(Path::new(&path).to_owned())
}

fn read_needs(text: &str) -> BTreeMap<String, Vec<String>> {
    let line = |line: &str| {
        let (name, needs) = line.split_once(':')?;
        Some((name.to_owned(), needs.split_whitespace().map(str::to_owned).collect()))
    };
    text.lines().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_modules_load_once_in_dependency_order_and_builtins_are_skipped() {
        let needs = read_needs("a: c b\nb: c\nc: \n");
        let kernel = Kernel { release: String::new(), dir: PathBuf::new(), needs };
        assert_eq!(kernel.modules(&["b", "built_in", "a"]), ["c", "b", "a"]);
        assert!(kernel.modules(&[]).is_empty());
    }
}
