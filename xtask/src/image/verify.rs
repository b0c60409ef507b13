//! `cargo xtask verify-image`: loads the eBPF object of an image archive into the host's kernel and into the long-term
//! test kernels. The release workflow runs this before it publishes, because the suites build their own object.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use flate2::read::GzDecoder;

use super::archive::sha256;
use crate::setup::{self, Kernel, Need};
use crate::tally::Tally;
use crate::workspace::{Profile, Workspace};
use crate::{build, lab, progress, root};

/// The test case that loads every program of an object.
const CASE: &str = "all BPF programs use at most a quarter of verifier instruction limit";
/// The environment variable with the path of the object that [`CASE`] loads instead of its own.
const OBJECT_VARIABLE: &str = "ANNOUNCER_OBJECT";
/// The suite and the prefix of the case's name, for each kernel. The kernel `newest` is omitted, because it changes
/// without a commit.
const KERNELS: [(&str, &str); 3] = [("packets", ""), ("vm", "kernel 6.1: "), ("vm", "kernel 6.12: ")];

const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// The first bytes of an eBPF object: `e_ident` (64-bit, little-endian), `e_type` (`ET_REL`) and `e_machine`
/// (`EM_BPF`).
const OBJECT_START: &[u8] = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x01\0\xf7\0";

/// Loads the eBPF object of each platform in `archive` into each of the [`KERNELS`].
///
/// # Errors
/// Fails if the user cannot use sudo, a binary has no object, a build fails, or a kernel is unavailable or rejects a
/// program.
pub(crate) fn run(workspace: &Workspace, archive: &Path) -> Result<()> {
    let image = fs::read(archive).with_context(|| format!("cannot read {}", archive.display()))?;
    let objects = objects_in(&image).with_context(|| format!("cannot verify {}", archive.display()))?;
    let [oldest, stable] = [Kernel::Oldest, Kernel::Stable].map(Need::Kernel);
    setup::run(workspace, &[Need::Root, Need::Build, Need::Kube, Need::Lab, Need::Vm, oldest, stable])?;
    build::for_tests(workspace, Profile::Debug)?;
    build::guest(workspace, "announcer-guest")?;
    let path = workspace.binary(Profile::Debug, "image-object");
    for object in objects {
        eprintln!("loading the eBPF object sha256:{}", sha256(&object));
        fs::write(&path, object).with_context(|| format!("cannot write {}", path.display()))?;
        for (suite, prefix) in KERNELS {
            let mut command = lab::announcer_tests(workspace, Profile::Debug)?;
            command.env(OBJECT_VARIABLE, &path).args(["run", suite, "--filter", &format!("{prefix}{CASE}")]);
            ensure_one_passed(&mut root::command(command)?)
                .with_context(|| format!("cannot load {}", path.display()))?;
        }
    }
    Ok(())
}

/// Runs `announcer-tests`, whose exit status alone would accept a skipped case.
fn ensure_one_passed(command: &mut Command) -> Result<()> {
    let mut tally = Tally::default();
    let status = progress::stream(command, |line| {
        let summary = Tally::from_summary_line(line);
        tally = summary.unwrap_or(tally);
        summary.is_none()
    })?;
    ensure!(status.success() && tally == Tally::ONE_PASSED, "expected one passed case, found {tally} ({status})");
    Ok(())
}

/// Returns the distinct eBPF objects in the layers of an OCI archive. Each layer holds the binary of one platform.
fn objects_in(image: &[u8]) -> Result<BTreeSet<Vec<u8>>> {
    let mut objects = BTreeSet::new();
    for entry in tar::Archive::new(image).entries()? {
        let (mut entry, mut blob, mut layer) = (entry?, Vec::new(), Vec::new());
        entry.read_to_end(&mut blob)?;
        if blob.starts_with(GZIP_MAGIC) {
            GzDecoder::new(blob.as_slice()).read_to_end(&mut layer)?;
            let name = entry.path()?;
            objects.insert(embedded_object(&layer).with_context(|| format!("layer {}", name.display()))?.to_vec());
        }
    }
    ensure!(!objects.is_empty(), "the archive has no layers");
    Ok(objects)
}

/// Finds the eBPF object in a layer by its ELF header, because the binary has no symbols.
fn embedded_object(layer: &[u8]) -> Result<&[u8]> {
    let starts: Vec<usize> = (0..layer.len()).filter(|&at| layer[at..].starts_with(OBJECT_START)).collect();
    let [start] = starts[..] else { bail!("expected one eBPF object in the binary, found {}", starts.len()) };
    let object = &layer[start..];
    object_size(object).and_then(|size| object.get(..size)).context("the eBPF object is truncated")
}

/// Returns the size of an ELF file that ends with its section header table, as `announcer/build.rs` writes it.
fn object_size(object: &[u8]) -> Option<usize> {
    let field = |offset: usize, size: usize| {
        Some(object.get(offset..offset + size)?.iter().rfold(0, |value, byte| value << 8 | usize::from(*byte)))
    };
    let (e_shoff, e_shentsize, e_shnum) = (field(40, 8)?, field(58, 2)?, field(60, 2)?);
    e_shoff.checked_add(e_shentsize * e_shnum)
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::super::archive::{self, Metadata, Program};
    use super::*;

    /// Returns an object with two section headers at offset 300. `filler` is the value of all other bytes.
    fn object(filler: u8) -> Vec<u8> {
        let mut object = vec![filler; 300 + 2 * 64];
        object[..OBJECT_START.len()].copy_from_slice(OBJECT_START);
        object[40..48].copy_from_slice(&300_u64.to_le_bytes());
        object[58..62].copy_from_slice(&[64, 0, 2, 0]);
        object
    }

    /// Returns an image with one binary for each of the `embedded` byte strings.
    fn image(embedded: &[Vec<u8>]) -> Vec<u8> {
        let metadata = Metadata { name: "announcer:1".to_owned(), tag: "1".to_owned(), created: None, labels: vec![] };
        let program = |(architecture, object): (&'static str, &Vec<u8>)| {
            let bytes = [b"\x7fELF\x02\x01\x01", architecture.as_bytes(), object, b"more data"].concat();
            Program { name: "announcer", arguments: &[], architecture, bytes }
        };
        let programs: Vec<Program> = ["amd64", "arm64"].into_iter().zip(embedded).map(program).collect();
        archive::write(&metadata, &programs).unwrap().0
    }

    #[test]
    fn extracts_each_distinct_object_from_image() {
        assert_eq!(objects_in(&image(&[object(1), object(2)])).unwrap(), [object(1), object(2)].into());
        assert_eq!(objects_in(&image(&[object(1), object(1)])).unwrap(), [object(1)].into());
    }

    #[rstest]
    #[case::no_platform(&[])]
    #[case::second_platform_without_object(&[object(1), Vec::new()])]
    #[case::two_objects(&[[object(1), object(2)].concat()])]
    #[case::size_beyond_layer(&[[OBJECT_START, &[0x7f; 44]].concat()])]
    fn image_needs_exactly_one_object_in_each_binary(#[case] embedded: &[Vec<u8>]) {
        assert!(objects_in(&image(embedded)).is_err());
    }

    #[rstest]
    #[case::passed("echo 1 passed, 0 failed, 0 skipped", true)]
    #[case::skipped("echo 0 passed, 0 failed, 1 skipped", false)]
    #[case::no_case("echo 0 passed, 0 failed, 0 skipped", false)]
    #[case::crashed("echo 1 passed, 0 failed, 0 skipped; exit 1", false)]
    fn only_passed_case_counts_as_loaded(#[case] script: &str, #[case] is_loaded: bool) {
        assert_eq!(ensure_one_passed(Command::new("sh").args(["-c", script])).is_ok(), is_loaded);
    }

    // With another variable, the case would silently load its own object.
    #[test]
    fn case_and_variable_match_packets_suite() {
        let source = fs::read_to_string(Workspace::find().root().join("tests/packets/verifier.rs")).unwrap();
        for name in [CASE, OBJECT_VARIABLE] {
            assert!(source.contains(&format!("{name:?}")), "{name}");
        }
    }
}
