use std::{fs, path::Path, time::Duration};

use super::{
    kernel::Kernel,
    machine::{Machine, Nics, Place, VmConfig},
};
use crate::support::{
    lab::{RunId, reaper},
    runner::Scope,
};

/// Name of the file in the log directory that caches the selected accelerator, so that a run probes KVM only once.
const NOTE: &str = "accelerator";

/// The QEMU accelerator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Accelerator {
    /// Hardware virtualization.
    Kvm,
    /// Software emulation (TCG).
    Emulation,
}

impl Accelerator {
    /// Selects KVM only if a VM boots with it, because `/dev/kvm` can be accessible and still not work.
    pub(super) fn choose(scope: &Scope, kernel: &Kernel) -> anyhow::Result<Self> {
        let path = scope.logs.join(NOTE);
        let note = fs::read_to_string(&path).unwrap_or_default();
        if let Some(known) = [Self::Kvm, Self::Emulation].into_iter().find(|known| note == known.name()) {
            return Ok(known);
        }
        let chosen = if Path::new("/dev/kvm").exists() && boots(scope, kernel) { Self::Kvm } else { Self::Emulation };
        fs::write(path, chosen.name())?;
        Ok(chosen)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Kvm => "KVM",
            Self::Emulation => "emulation",
        }
    }

    /// Boot timeout. An emulated VM with a dedicated core boots in 3 to 6 s.
    pub(super) fn boot_limit(self) -> Duration {
        Duration::from_secs(match self {
            Self::Kvm => 10,
            Self::Emulation => 90,
        })
    }

    pub(super) fn arguments(self) -> [&'static str; 4] {
        match self {
            Self::Kvm => ["-accel", "kvm", "-cpu", "host"],
            // With ERMS or FSRM, the guest copies memory with `rep movsb`, which QEMU emulates byte by byte. Five-level
            // paging (LA57) lengthens each emulated page table walk.
            Self::Emulation => ["-accel", "tcg", "-cpu", "max,-erms,-fsrm,-la57"],
        }
    }
}

fn boots(scope: &Scope, kernel: &Kernel) -> bool {
    // Use a separate run ID, so that the probe's files do not collide with the next VM's.
    let run = RunId::new(scope.run.owner(), scope.run.number() + 1_000);
    let config = VmConfig { modules: &[], programs: &[], nics: Nics::None };
    let place = Place { run, logs: &scope.logs, name: "kvm" };
    let machine = Machine::boot(place, kernel, Accelerator::Kvm, &config);
    let done = machine.and_then(Machine::power_off);
    reaper::remove(&run);
    if let Err(error) = &done {
        eprintln!("KVM is unusable, falling back to emulation: {error:#}");
    }
    done.is_ok()
}
