//! Tests the datapath on several kernel versions, each booted in a VM.
//!
//! A VM consists of a distribution kernel and one binary ([`inside`]) that runs cases by name. Most of these cases also
//! run on the host. The host boots the VM, sends commands, and treats anything other than exactly one verdict as a
//! failure.

mod accelerator;
mod apparmor;
mod attach;
mod bytecode;
mod container;
mod drivers;
mod failover;
mod initramfs;
pub mod inside;
mod kernel;
mod links;
mod machine;
mod mixed;
mod netkit;
mod nodes;
mod programs;
mod protocol;
mod qmp;
mod shell;
mod switch;
mod talos;
mod topologies;
mod trunk;
mod uplinks;
mod vlan_tags;

use std::time::Duration;

pub use shell::{Options as ShellOptions, shell};

use anyhow::{Context, bail, ensure};

use self::{
    accelerator::Accelerator,
    kernel::{KERNELS, Kernel},
    machine::{Machine, Nics, Place, VmConfig},
    protocol::Order,
};
use crate::{
    packets,
    support::runner::{Case, Scope, Suite, Verdict, skip},
};

type Body = Box<dyn Fn(&mut Scope) -> anyhow::Result<()>>;

/// Timeout for one case. Emulated CPUs on a busy host have taken more than a minute.
const LIMIT: Duration = Duration::from_secs(240);

/// Maximum number of failed packet tests before the run stops. The limit saves time, because the datapath may be
/// reloaded after each failure.
const MAX_FAILED_ROWS: usize = 5;

const VM_CONFIG: VmConfig<'static> = VmConfig {
    modules: &["virtio_pci", "virtio_net", "veth", "sch_ingress", "cls_bpf"],
    programs: &[],
    nics: Nics::Nowhere,
};

/// Returns the test cases of the `vm` suite.
#[must_use]
pub fn all() -> Vec<Case> {
    let mut all = Vec::new();
    for kernel in KERNELS {
        // Cases on the same kernel share a VM until one fails.
        let case = |name: &str, body: Body| {
            let case = Case::new(Suite::Vm, format!("kernel {kernel}: {name}"), body).group(kernel).limit(300);
            match kernel {
                _ if kernel == KERNELS[0] => case.quick(),
                // The kernel of Debian sid changes without a commit.
                _ if kernel == KERNELS[2] => case.long(),
                _ => case,
            }
        };
        for name in [packets::verifier::NAME].into_iter().chain(attach::NAMES) {
            let case = case(name, Box::new(move |scope| ordered(scope, kernel, name)));
            // Each verifier is different. For the other cases, the oldest kernel differs most from the host's.
            all.push(if name == packets::verifier::NAME || kernel == KERNELS[0] { case } else { case.long() });
        }
        let tables: Body = Box::new(move |scope| packet_tables(scope, kernel, 1));
        all.push(case("all packet tests pass", tables).limit(1_200).long());
        all.push(case("VM powers off cleanly", Box::new(move |scope| power_off(scope, kernel))));
    }
    // This case has its own VM, because the group of the oldest kernel already takes the longest.
    let sample = format!("kernel {}: every 20th packet test passes", KERNELS[0]);
    all.push(Case::new(Suite::Vm, sample, |scope| packet_tables(scope, KERNELS[0], 20)).limit(300));
    for cases in
        [mixed::cases, talos::cases, apparmor::cases, uplinks::cases, failover::cases, drivers::cases, vlan_tags::cases]
    {
        all.extend(cases());
    }
    all
}

/// Returns the test cases that can run only inside a VM.
pub(crate) fn own_cases() -> Vec<Case> {
    attach::cases().into_iter().chain([vlan_tags::inside()]).collect()
}

/// Runs a case in the VM.
fn ordered(scope: &mut Scope, kernel: &'static str, name: &str) -> anyhow::Result<()> {
    let (notes, verdict) = vm(scope, kernel)?.order(&Order::Case(name.to_owned()), LIMIT)?;
    notes.into_iter().for_each(|note| scope.note(note));
    match verdict {
        Verdict::Passed => Ok(()),
        Verdict::Failed(why) => bail!(why),
        Verdict::Skipped(why) => skip(why),
    }
}

/// Runs every `nth` table-driven packet test in the VM.
fn packet_tables(scope: &mut Scope, kernel: &'static str, nth: usize) -> anyhow::Result<()> {
    let rows: Vec<_> = packets::rows::all().into_iter().step_by(nth).collect();
    let vm = vm(scope, kernel)?;
    let (mut failed, mut skipped) = (Vec::new(), 0);
    for row in &rows {
        let (_, verdict) = vm.order(&Order::Case(row.name.to_owned()), LIMIT)?;
        match verdict {
            Verdict::Passed => {}
            Verdict::Skipped(_) => skipped += 1,
            Verdict::Failed(why) => failed.push(format!("{}: {why}", row.name)),
        }
        if failed.len() == MAX_FAILED_ROWS {
            break;
        }
    }
    scope.note(format!("{} rows, of which {skipped} need a newer kernel", rows.len()));
    ensure!(failed.is_empty(), "rows failed: {}", failed.join("\n"));
    Ok(())
}

fn power_off(scope: &mut Scope, kernel: &'static str) -> anyhow::Result<()> {
    vm(scope, kernel)?;
    scope.take_shared::<Machine>().context("no VM is running")?.power_off()
}

/// Returns the VM that the cases of a group share, or boots one with `kernel`.
fn vm<'a>(scope: &'a mut Scope, kernel: &'static str) -> anyhow::Result<&'a mut Machine> {
    scope.shared(|scope| {
        let kernel = Kernel::find(kernel)?;
        let accelerator = Accelerator::choose(scope, &kernel)?;
        eprintln!("{} using {}", kernel.release, accelerator.name());
        let place = Place { run: scope.run, logs: &scope.logs, name: "vm" };
        Machine::boot(place, &kernel, accelerator, &VM_CONFIG)
    })
}
