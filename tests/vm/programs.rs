//! Finds the host binaries and shared libraries to copy into a VM.

use std::{
    collections::BTreeSet,
    env,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

/// Standard binary directories. A non-root user's `PATH` may lack the last two.
const USUAL: [&str; 4] = ["/usr/bin", "/bin", "/usr/sbin", "/sbin"];

/// Returns the files that `programs` need, to be copied to the same paths in the VM.
///
/// # Errors
/// Fails if a program is not installed or `ldd` cannot be run.
pub(super) fn files(programs: &[&str]) -> anyhow::Result<BTreeSet<PathBuf>> {
    let mut files = BTreeSet::new();
    for program in programs {
        let path = find(program).with_context(|| format!("the VM needs {program}, which is not installed"))?;
        let output = Command::new("ldd").arg(&path).output().context("running ldd")?;
        // Ignore the exit status, because ldd fails for static binaries.
        files.extend(libraries(&String::from_utf8_lossy(&output.stdout)));
        files.insert(path);
    }
    Ok(files)
}

/// Path of the program, if it is installed.
pub(super) fn find(program: &str) -> Option<PathBuf> {
    let own = env::var_os("PATH").unwrap_or_default();
    let usual = USUAL.map(PathBuf::from);
    env::split_paths(&own).chain(usual).map(|directory| directory.join(program)).find(|path| path.is_file())
}

/// Extracts the library paths from ldd output, such as `libc.so.6 => /lib/libc.so.6 (0x…)` and `/lib64/ld.so.2 (0x…)`.
fn libraries(text: &str) -> impl Iterator<Item = PathBuf> {
    text.split_whitespace().filter(|word| word.starts_with('/')).map(|word| Path::new(word).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_libraries_and_dynamic_linker_from_ldd_output() {
        let text = "\tlinux-vdso.so.1 (0x7ffe)\n\tlibc.so.6 => /lib/libc.so.6 (0x7f)\n\t/lib64/ld.so.2 (0x7f)\n";
        let found: Vec<PathBuf> = libraries(text).collect();
        assert_eq!(found, ["/lib/libc.so.6", "/lib64/ld.so.2"].map(PathBuf::from));
        assert_eq!(libraries("\tnot a dynamic executable\n").count(), 0);
    }
}
