//! Builds the eBPF object and embeds it in the binary. Without the BPF toolchain the object is empty: the build
//! succeeds, but `announcer agent` refuses to start. Also selects the linker options that depend on the host.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use object::build::elf::{Builder, SectionData};

#[path = "../xtask/src/toolchain.rs"]
mod toolchain;

/// Set this variable to 1 to skip the eBPF build, for quick checks of the userspace code.
const SKIP: &str = "ANNOUNCER_SKIP_EBPF";

fn main() {
    let manifest = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets CARGO_MANIFEST_DIR"));
    let workspace = manifest.parent().expect("the package should be inside the workspace");
    let object = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR")).join("announcer-ebpf");
    println!("cargo::rerun-if-env-changed={SKIP}");
    for path in [
        "announcer-ebpf/src",
        "announcer-ebpf/Cargo.toml",
        "Cargo.toml",
        "xtask/src/toolchain.rs",
        "announcer/build.rs",
    ] {
        println!("cargo::rerun-if-changed={}", workspace.join(path).display());
    }
    let bytes = if env::var_os(SKIP).is_some_and(|value| value == "1") { Vec::new() } else { build(workspace) };
    // Keep the modification time of an unchanged file, to avoid recompiling the code that embeds it.
    if fs::read(&object).ok().as_ref() != Some(&bytes) {
        fs::write(&object, bytes).expect("OUT_DIR is writable");
    }
    if supports_packed_relocations() {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}

/// Whether the C library is known to apply packed relocations (`DT_RELR`), which save 1.8 MB. A binary that is linked
/// statically with a glibc before 2.36 would crash at startup.
fn supports_packed_relocations() -> bool {
    let minor_version = || {
        let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?;
        String::from_utf8(output.stdout).ok()?.trim().strip_prefix("glibc 2.")?.parse::<u32>().ok()
    };
    let is_amd64 = |name| env::var(name).is_ok_and(|triple| triple == "x86_64-unknown-linux-gnu");
    is_amd64("HOST") && is_amd64("TARGET") && minor_version() >= Some(36)
}

fn build(workspace: &Path) -> Vec<u8> {
    let features: Vec<&str> = [("CARGO_FEATURE_EBPF_LOG", "log"), ("CARGO_FEATURE_NEXT_LAYOUT", "next-layout")]
        .into_iter()
        .filter_map(|(set, feature)| env::var_os(set).map(|_| feature))
        .collect();
    match toolchain::find(workspace) {
        Ok(toolchain) => {
            println!("cargo::rerun-if-changed={}", toolchain.linker.display());
            let built = toolchain.build(workspace, &features).unwrap_or_else(|message| {
                eprintln!("{message}");
                std::process::exit(1);
            });
            read_without_dwarf(&built).unwrap_or_else(|error| panic!("{}: {error}", built.display()))
        }
        Err(missing) => {
            println!(
                "cargo::warning=built without eBPF programs: {missing}; run `cargo xtask setup`, then build again"
            );
            for path in missing.watch() {
                println!("cargo::rerun-if-changed={}", path.display());
            }
            Vec::new()
        }
    }
}

/// Reads an ELF file and removes its DWARF sections, which are three quarters of the eBPF object. The linker derives
/// BTF from them, and the loader and the verifier use only BTF.
fn read_without_dwarf(path: &Path) -> Result<Vec<u8>, Box<dyn Error>> {
    let bytes = fs::read(path)?;
    let mut elf = Builder::read(bytes.as_slice())?;
    for section in &mut elf.sections {
        section.delete = section.name.starts_with(b".debug_") || section.name.starts_with(b".rel.debug_");
    }
    // LLVM keeps the names of sections and symbols in one table, but the writer needs one for each.
    let names = elf.sections.add();
    names.name = ".shstrtab".into();
    names.sh_type = object::elf::SHT_STRTAB;
    names.data = SectionData::SectionString;
    let mut stripped = Vec::new();
    elf.write(&mut stripped)?;
    Ok(stripped)
}
