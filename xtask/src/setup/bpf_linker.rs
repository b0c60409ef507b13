//! Installs bpf-linker, which links the eBPF bitcode. It is built against the shared LLVM library of the Rust compiler
//! that produces the bitcode, so no LLVM package is needed.

use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, anyhow, ensure};

use super::cargo_tool::build_quickly;
use super::io::{text, write};
use crate::progress;
use crate::toolchain;
use crate::workspace::Workspace;

const VERSION: &str = "0.13.0";
/// The versions of LLVM that this bpf-linker can be built with.
const SUPPORTED_LLVM: std::ops::RangeInclusive<u32> = 21..=23;
/// The variable that names the directory of an LLVM installation. bpf-linker's build script reads it too.
const PREFIX_VARIABLE: &str = "LLVM_PREFIX";

/// A shared LLVM library that can read the compiler's bitcode.
#[derive(Debug)]
pub(super) struct Llvm {
    major: u32,
    /// The library's path, without symbolic links.
    library: PathBuf,
}

impl Llvm {
    /// Finds the library of the compiler that builds the eBPF object, which need not be the active one. If that
    /// compiler links LLVM statically, returns the library in `LLVM_PREFIX`.
    ///
    /// # Errors
    /// Fails if there is no such library, or bpf-linker does not support its version.
    pub(super) fn find() -> Result<Self> {
        let (_, compiler) = toolchain::compiler().map_err(|missing| anyhow!("{missing}"))?;
        let major = llvm_major(&text(Command::new(&compiler).arg("-vV"))?)
            .with_context(|| format!("cannot find the LLVM version in the output of `{} -vV`", compiler.display()))?;
        let llvm = match compilers_library(&compiler) {
            Some(library) => Self { major, library },
            None => Self::in_prefix(major)?,
        };
        ensure_supported(llvm.major)?;
        Ok(llvm)
    }

    fn in_prefix(min_major: u32) -> Result<Self> {
        let prefix = env::var_os(PREFIX_VARIABLE).with_context(|| {
            format!(
                "the Rust compiler has no shared LLVM library; use a toolchain from rustup, or set {PREFIX_VARIABLE} \
                 to an installation of LLVM {min_major} that has bin/llvm-config and libLLVM.so"
            )
        })?;
        let llvm_config = Path::new(&prefix).join("bin/llvm-config");
        let query = |flag: &str| text(Command::new(&llvm_config).arg(flag)).context("check LLVM_PREFIX");
        let version = query("--version")?;
        let major = version.split('.').next().and_then(|major| major.parse().ok()).unwrap_or_default();
        ensure!(major >= min_major, "{PREFIX_VARIABLE} has LLVM {major}, but the Rust compiler needs {min_major}");
        let link = Path::new(query("--libdir")?.trim()).join("libLLVM.so");
        Ok(Self { major, library: link.canonicalize().with_context(|| format!("cannot find {}", link.display()))? })
    }

    /// Returns a text that changes whenever bpf-linker has to be built again.
    fn fingerprint(&self) -> Result<String> {
        let path = self.library.display();
        let file = fs::metadata(&self.library).with_context(|| format!("cannot read {path}"))?;
        Ok(format!("bpf-linker {VERSION}\n{path}\n{} bytes, modified at {}\n", file.len(), file.mtime()))
    }
}

/// Builds bpf-linker unless it was built against `llvm` and starts. Returns whether anything changed.
///
/// # Errors
/// Fails if the build fails.
pub(super) fn ensure(workspace: &Workspace, llvm: &Llvm) -> Result<bool> {
    let (linker, stamp) = (workspace.tools().join("bin/bpf-linker"), workspace.tools().join("bpf-linker.built-from"));
    let fingerprint = llvm.fingerprint()?;
    if fs::read_to_string(&stamp).is_ok_and(|built| built == fingerprint) && start(&linker).is_ok() {
        return Ok(false);
    }
    eprintln!("setup: building bpf-linker {VERSION} with {} (about a minute)", llvm.library.display());
    // The prefix is in the directory of the eBPF build, which starts empty. Cargo would otherwise keep the objects that
    // the previous linker produced.
    let _ = fs::remove_dir_all(workspace.bpf());
    build(workspace, llvm, &workspace.bpf().join("llvm"))?;
    start(&linker)?;
    write(&stamp, &fingerprint)?;
    Ok(true)
}

fn build(workspace: &Workspace, llvm: &Llvm, prefix: &Path) -> Result<()> {
    // bpf-linker's build script expects `lib/libLLVM.so` in its prefix, but a toolchain has only versioned names.
    let link = prefix.join("lib/libLLVM.so");
    fs::create_dir_all(prefix.join("lib"))
        .and_then(|()| symlink(&llvm.library, &link))
        .with_context(|| format!("cannot create {}", link.display()))?;
    let directory = llvm.library.parent().context("the LLVM library has no directory")?;
    let mut command = workspace.cargo();
    command
        .args(["install", "bpf-linker", "--version", VERSION, "--locked", "--force", "--no-default-features"])
        .args(["--features", &format!("llvm-{}", llvm.major), "--root"])
        .arg(workspace.tools())
        .env(PREFIX_VARIABLE, prefix)
        // The run path names the library's own directory, so that the linker also starts in another checkout.
        .env("CARGO_ENCODED_RUSTFLAGS", format!("-Clink-arg=-Wl,-rpath,{}", directory.display()));
    build_quickly(&mut command);
    progress::step("building bpf-linker", &mut command)
}

/// Runs the linker without the library path that rustup and cargo set for xtask.
fn start(linker: &Path) -> Result<()> {
    text(Command::new(linker).arg("--version").env_remove("LD_LIBRARY_PATH")).map(drop)
}

/// Returns the shared LLVM library that `compiler` loads, or `None` if it has none.
fn compilers_library(compiler: &Path) -> Option<PathBuf> {
    // `compiler` can be rustup's proxy, which does not load LLVM.
    let sysroot = text(Command::new(compiler).args(["--print", "sysroot"])).ok()?;
    let binary = Path::new(sysroot.trim()).join("bin/rustc");
    let libraries = text(Command::new("ldd").arg(binary).env_remove("LD_LIBRARY_PATH")).ok()?;
    llvm_library(&libraries)?.canonicalize().ok()
}

/// Extracts the path from ldd's line `libLLVM.so.22.1 => /path/libLLVM.so.22.1 (0x7f00)`.
fn llvm_library(libraries: &str) -> Option<&Path> {
    let line = libraries.lines().find(|line| line.trim_start().starts_with("libLLVM"))?;
    let (_, resolved) = line.split_once(" => ")?;
    Some(Path::new(resolved.rsplit_once(" (")?.0))
}

fn llvm_major(version: &str) -> Option<u32> {
    let line = version.lines().find_map(|line| line.strip_prefix("LLVM version: "))?;
    line.split('.').next()?.parse().ok()
}

fn ensure_supported(major: u32) -> Result<()> {
    ensure!(
        SUPPORTED_LLVM.contains(&major),
        "bpf-linker {VERSION} supports LLVM {} to {}, but not LLVM {major}; use the toolchain in rust-toolchain.toml, \
         and run: rustup component add rust-src",
        SUPPORTED_LLVM.start(),
        SUPPORTED_LLVM.end()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    #[test]
    fn parses_llvm_version_from_rustc_output() {
        let text = "rustc 1.95.0 (59807616e 2026-04-14)\nbinary: rustc\nrelease: 1.95.0\nLLVM version: 22.1.2\n";
        assert_eq!(llvm_major(text), Some(22));
        assert_eq!(llvm_major("rustc 1.95.0\n"), None);
    }

    #[rstest]
    #[case::rustup("\tlibLLVM.so.22.1-rust => /a b/libLLVM.so.22.1-rust (0x7f)\n", Some("/a b/libLLVM.so.22.1-rust"))]
    #[case::static_llvm("\tlibrustc_driver.so => /lib/librustc_driver.so (0x7f)\n", None)]
    #[case::removed("\tlibLLVM.so.22.1 => not found\n", None)]
    fn finds_llvm_library_in_ldd_output(#[case] output: &str, #[case] expected: Option<&str>) {
        assert_eq!(llvm_library(output), expected.map(Path::new));
    }

    #[test]
    fn fingerprint_changes_with_library_of_same_major_version() {
        let library = env::temp_dir().join(format!("announcer-llvm-{}", std::process::id()));
        let llvm = Llvm { major: 22, library };
        let [first, second] = ["22.1.2", "22.1.10"].map(|content| {
            fs::write(&llvm.library, content).unwrap();
            llvm.fingerprint().unwrap()
        });
        fs::remove_file(&llvm.library).unwrap();
        assert_ne!(first, second);
    }

    #[test]
    fn unsupported_llvm_error_names_version_and_toolchain_file() {
        let text = ensure_supported(24).unwrap_err().to_string();
        assert!(text.contains("LLVM 24") && text.contains("rust-toolchain.toml"), "{text}");
    }
}
