//! Checks the BPF verifier's instruction count for each program. The count varies between kernels; the limit is one
//! million.

use std::borrow::Cow;

use announcer_ebpf::abi::map;
use anyhow::{Context, Result, ensure};
use aya::{EbpfLoader, programs::Program};

use crate::support::runner::Scope;

pub const NAME: &str = "all BPF programs use at most a quarter of verifier instruction limit";

/// Environment variable with the path of a BPF object to use instead of the embedded one. It avoids a full rebuild
/// during development.
pub const OBJECT: &str = "ANNOUNCER_OBJECT";

/// Maximum number of instructions that the verifier may process for one program.
const BOUND: u32 = 250_000;

/// Returns the BPF object under test: the file that [`OBJECT`] names, or else the embedded one.
pub(super) fn object() -> Result<Cow<'static, [u8]>> {
    let Some(path) = std::env::var_os(OBJECT) else { return Ok(announcer::datapath::OBJECT.into()) };
    Ok(std::fs::read(path).context("read the eBPF object")?.into())
}

/// Loads every program in the BPF object, and checks that the number of instructions that the verifier processes for
/// each stays within the limit.
pub fn every_program_loads(scope: &mut Scope) -> Result<()> {
    let mut loader = EbpfLoader::new();
    for name in [map::FLOWS, map::HALF_OPEN] {
        loader.map_max_entries(name, 1_024);
    }
    let mut object = loader.load(&object()?).context("parse the eBPF object and create its maps")?;
    let mut counts = Vec::new();
    for (name, program) in object.programs_mut() {
        let info = match program {
            Program::Xdp(xdp) => xdp.load().and_then(|()| xdp.info()),
            Program::SchedClassifier(tc) => tc.load().and_then(|()| tc.info()),
            other => anyhow::bail!("{name} has an unsupported program type: {other:?}"),
        };
        let info = info.with_context(|| format!("load {name}"))?;
        counts.push((
            name.to_owned(),
            info.verified_instruction_count().context("the kernel reports no verified instruction count")?,
        ));
    }
    counts.sort();
    let said: Vec<String> =
        counts.iter().map(|(name, count)| format!("{} {count}", name.trim_start_matches("announcer_"))).collect();
    scope.note(said.join(", "));
    let over: Vec<_> = counts.iter().filter(|(_, count)| *count > BOUND).collect();
    ensure!(over.is_empty(), "programs exceed the limit of {BOUND} verified instructions: {over:?}");
    Ok(())
}
