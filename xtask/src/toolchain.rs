//! Finds the BPF toolchain and builds the eBPF object. The agent's build script includes this file by path, so that
//! `cargo build` and `cargo xtask build-ebpf` behave the same. It must therefore use only the standard library.

use std::env;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The Rust target for little-endian BPF.
const TARGET: &str = "bpfel-unknown-none";
/// Minimum supported Rust version.
const MIN_RUSTC_VERSION: (u32, u32) = (1, 95);

/// A compiler that can build `core` for BPF, and the linker.
#[derive(Debug, Clone)]
pub(crate) struct Toolchain {
    /// Describes where the compiler came from, for messages.
    pub(crate) origin: &'static str,
    rustc: PathBuf,
    pub(crate) linker: PathBuf,
}

/// The error for a component of the BPF toolchain that is not installed.
#[derive(Debug, Clone)]
pub(crate) enum Missing {
    /// No compiler has rust-src. Contains the paths that were searched.
    CoreSources(Vec<PathBuf>),
    /// `bpf-linker` is not installed. Contains the path where setup installs it.
    Linker(PathBuf),
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CoreSources(_) => {
                write!(
                    f,
                    "cannot find a Rust compiler (version {}.{} or later) with the rust-src component",
                    MIN_RUSTC_VERSION.0, MIN_RUSTC_VERSION.1
                )
            }
            Self::Linker(_) => write!(f, "bpf-linker not found in target/tools/bin or PATH"),
        }
    }
}

impl Missing {
    /// Returns the paths that the build script should watch, so that it runs again once the missing toolchain component
    /// is installed.
    pub(crate) fn watch(&self) -> Vec<PathBuf> {
        match self {
            Self::CoreSources(paths) => paths.clone(),
            Self::Linker(path) => vec![path.clone()],
        }
    }
}

/// Finds the compiler and the linker.
///
/// # Errors
/// Fails with [`Missing`] if either is not found. `cargo xtask setup` installs both.
pub(crate) fn find(workspace: &Path) -> Result<Toolchain, Missing> {
    let (origin, rustc) = compiler()?;
    let linker = find_linker(workspace)?;
    Ok(Toolchain { origin, rustc, linker })
}

/// Finds a compiler with rust-src. Tries the active toolchain, then nightly, then Debian's `rustc-web`.
///
/// # Errors
/// Fails if none of them is recent enough and has rust-src.
pub(crate) fn compiler() -> Result<(&'static str, PathBuf), Missing> {
    let active = env::var_os("RUSTC").map_or_else(|| PathBuf::from("rustc"), PathBuf::from);
    let nightly = output(Command::new("rustup").args(["which", "--toolchain", "nightly", "rustc"]));
    let candidates = [
        ("the active toolchain with rust-src", Some(active)),
        ("nightly with rust-src", nightly.map(PathBuf::from)),
        ("Debian's rustc-web with rust-web-src", Some(PathBuf::from("/usr/bin/rustc"))),
    ];
    let mut looked = Vec::new();
    let found = candidates.into_iter().find_map(|(origin, rustc)| {
        let rustc = rustc?;
        let sources = PathBuf::from(output(Command::new(&rustc).args(["--print", "sysroot"]))?)
            .join("lib/rustlib/src/rust/library/core/Cargo.toml");
        let fits = version(&rustc)? >= MIN_RUSTC_VERSION && sources.exists();
        looked.push(sources);
        fits.then_some((origin, rustc))
    });
    found.ok_or(Missing::CoreSources(looked))
}

fn find_linker(workspace: &Path) -> Result<PathBuf, Missing> {
    let own = target_dir(workspace).join("tools/bin/bpf-linker");
    let path = env::var_os("PATH").unwrap_or_default();
    [own.clone(), workspace.join("target/tools/bin/bpf-linker")]
        .into_iter()
        .chain(env::split_paths(&path).map(|dir| dir.join("bpf-linker")))
        .find(|file| file.is_file())
        .ok_or(Missing::Linker(own))
}

/// Returns the workspace's target directory.
fn target_dir(workspace: &Path) -> PathBuf {
    env::var_os("CARGO_TARGET_DIR").map_or_else(|| workspace.join("target"), |dir| workspace.join(dir))
}

impl Toolchain {
    /// Returns a cargo command, such as `build` or `clippy`, for the eBPF binary on the BPF target.
    pub(crate) fn cargo(&self, workspace: &Path, subcommand: &str) -> Command {
        // Do not inherit the outer build's wrapper, RUSTFLAGS or jobserver. CPU v3 (Linux 5.1) adds 32-bit
        // instructions.
        let linker = format!("-Clinker={}", self.linker.display());
        // By default, the linker turns every memset into a call to a byte-wise loop. Zeroing three bytes of padding
        // would then cost more than a map lookup.
        let inline = "-Clink-arg=--disable-expand-memcpy-in-order";
        // The Linux 6.1 verifier accepts a loop only if its back edge is a jump, not a fall-through.
        let loops = "-Clink-arg=--llvm-args=-disable-block-placement";
        let flags = ["-Ctarget-cpu=v3", "-Clink-arg=--btf", inline, loops, linker.as_str()].join("\x1f");
        let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo")));
        command
            .current_dir(workspace)
            .args([subcommand, "--package", "announcer-ebpf", "--bin", "announcer-ebpf", "--profile", "bpf"])
            .args(["-Zbuild-std=core", "--target", TARGET, "--target-dir"])
            .arg(target_dir(workspace).join("bpf"))
            .env("RUSTC", &self.rustc)
            // Allows `-Z build-std` on a stable compiler.
            .env("RUSTC_BOOTSTRAP", "1")
            // An incremental build optimizes differently, and the verifier rejects its result.
            .env("CARGO_INCREMENTAL", "0")
            .env("CARGO_ENCODED_RUSTFLAGS", flags);
        for name in
            ["RUSTC_WRAPPER", "RUSTC_WORKSPACE_WRAPPER", "RUSTFLAGS", "CARGO_MAKEFLAGS", "MAKEFLAGS", "CLIPPY_ARGS"]
        {
            command.env_remove(name);
        }
        command
    }

    /// Builds the eBPF object with the given features and returns its path.
    ///
    /// The nested cargo uses a separate target directory, so it cannot deadlock on the outer build's lock.
    ///
    /// # Errors
    /// Fails with the compiler's output if the build fails.
    pub(crate) fn build(&self, workspace: &Path, features: &[&str]) -> Result<PathBuf, String> {
        let dir = target_dir(workspace).join("bpf");
        // Feature sets share the build cache, but each has its own artifact directory so that they do not overwrite
        // each other.
        let built = dir.join([&["built"], features].concat().join("-"));
        let mut command = self.cargo(workspace, "build");
        command.args(["-Zunstable-options", "--artifact-dir"]).arg(&built);
        if !features.is_empty() {
            command.args(["--features", &features.join(",")]);
        }
        let done = command.output().map_err(|error| format!("cannot run cargo: {error}"))?;
        if !done.status.success() {
            let stderr = String::from_utf8_lossy(&done.stderr);
            return Err(format!("cannot build the eBPF programs with {}:\n{stderr}", self.origin));
        }
        Ok(built.join("announcer-ebpf"))
    }
}

/// Returns a compiler's major and minor version.
fn version(rustc: &Path) -> Option<(u32, u32)> {
    let text = output(Command::new(rustc).arg("--version"))?;
    let mut parts = text.split_whitespace().nth(1)?.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

/// Returns a command's trimmed output, or `None` if it fails.
fn output(command: &mut Command) -> Option<String> {
    let done = command.output().ok()?;
    done.status.success().then(|| String::from_utf8_lossy(&done.stdout).trim().to_string())
}
