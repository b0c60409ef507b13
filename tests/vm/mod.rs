//! The same programs on kernels of several ages, each booted in a virtual machine.
//!
//! A VM is a kernel of the distribution and one program ([`inside`]) that runs cases by their names: most are cases that
//! run on this machine too. The host boots it, gives orders, and takes everything but one clear verdict for a failure.

mod accelerator;
mod apparmor;
mod attach;
mod container;
mod initramfs;
pub mod inside;
mod kernel;
mod links;
mod machine;
mod mixed;
mod nodes;
mod programs;
mod protocol;
mod shell;
mod talos;
mod trunk;
mod uplinks;
mod vlan_tags;

use std::time::Duration;

pub use shell::{Options as ShellOptions, shell};

use anyhow::{bail, ensure};

use self::{
    accelerator::Accelerator,
    kernel::{KERNELS, Kernel},
    machine::{Cards, Equipment, Machine, Place},
    protocol::Order,
};
use crate::{
    packets,
    runner::{Case, Scope, Suite, Verdict, skip},
};

type Body = Box<dyn Fn(&mut Scope) -> anyhow::Result<()>>;

/// Time for one order. An emulated processor that shares the machine's own with others has taken more than a minute.
const LIMIT: Duration = Duration::from_secs(240);

/// Rows that fail before the rest is not played any more: each may have to load the programs anew.
const ENOUGH: usize = 5;

/// What kernels before 6.4 cannot do at tc: take a header away and have one of the other family come first.
const NOT_ON_OLDEST: [&str; 3] = [
    "a packet comes out of a tunnel of the other family as well",
    // Tunnels in UDP have IPv4 outside.
    "what comes in UDP from a node of this segment is given to a pod, over IPv6",
    "what is handed over comes in UDP as well, over IPv6",
];

const EQUIPMENT: Equipment<'static> = Equipment {
    modules: &["virtio_pci", "virtio_net", "veth", "sch_ingress", "cls_bpf"],
    programs: &[],
    cards: Cards::Nowhere,
};

/// Every case of suite `vm`.
#[must_use]
pub fn all() -> Vec<Case> {
    let mut all = Vec::new();
    for kernel in KERNELS {
        // Cases on one kernel share a VM, until one fails.
        let case = |name: &str, body: Body| {
            Case::new(Suite::Vm, format!("kernel {kernel}: {name}"), body).group(kernel).limit(300)
        };
        for name in [packets::verifier::NAME].into_iter().chain(attach::NAMES) {
            all.push(case(name, Box::new(move |scope| ordered(scope, kernel, name))));
        }
        // The oldest kernel is the one that differs most.
        if kernel == KERNELS[0] {
            all.push(case(
                "a choice of the packet tables holds",
                Box::new(|scope| packet_tables(scope, KERNELS[0], 20)),
            ));
        }
        let tables: Body = Box::new(move |scope| packet_tables(scope, kernel, 1));
        all.push(case("every row of the packet tables holds", tables).limit(1_200).long());
        all.push(case("the VM powers off without another word", Box::new(power_off)));
    }
    all.extend(
        [mixed::cases(), talos::cases(), apparmor::cases(), uplinks::cases(), vlan_tags::cases()].into_iter().flatten(),
    );
    all
}

/// Cases that only a VM can run.
pub(crate) fn own_cases() -> Vec<Case> {
    attach::cases().into_iter().chain([vlan_tags::inside()]).collect()
}

/// Runs a case inside.
fn ordered(scope: &mut Scope, kernel: &'static str, name: &str) -> anyhow::Result<()> {
    let (notes, verdict) = vm(scope, kernel)?.order(&Order::Case(name.to_owned()), LIMIT)?;
    notes.into_iter().for_each(|note| scope.note(note));
    match verdict {
        Verdict::Passed => Ok(()),
        Verdict::Failed(why) => bail!(why),
        Verdict::Skipped(why) => skip(why),
    }
}

/// Plays every `nth` row.
fn packet_tables(scope: &mut Scope, kernel: &'static str, nth: usize) -> anyhow::Result<()> {
    let is_beyond = |name: &str| {
        kernel == KERNELS[0] && NOT_ON_OLDEST.iter().any(|row| name.starts_with(row)) && name.ends_with("by tc")
    };
    let rows = packets::rows::all().into_iter().step_by(nth).filter(|row| !is_beyond(&row.name));
    let rows: Vec<_> = rows.collect();
    let vm = vm(scope, kernel)?;
    let mut failed = Vec::new();
    for row in &rows {
        if let (_, Verdict::Failed(why)) = vm.order(&Order::Case(row.name.to_owned()), LIMIT)? {
            failed.push(format!("{}: {why}", row.name));
            if failed.len() == ENOUGH {
                break;
            }
        }
    }
    scope.note(format!("{} rows", rows.len()));
    ensure!(failed.is_empty(), "rows failed: {}", failed.join("\n"));
    Ok(())
}

fn power_off(scope: &mut Scope) -> anyhow::Result<()> {
    match scope.take_shared::<Machine>() {
        Some(vm) => vm.power_off(),
        None => skip("no VM runs"),
    }
}

/// The VM that the cases on `kernel` share.
fn vm<'a>(scope: &'a mut Scope, kernel: &'static str) -> anyhow::Result<&'a mut Machine> {
    scope.shared(|scope| {
        let kernel = Kernel::find(kernel)?;
        let accelerator = Accelerator::choose(scope, &kernel)?;
        eprintln!("{} by {}", kernel.release, accelerator.name());
        let place = Place { run: scope.run, logs: &scope.logs, name: "vm" };
        Machine::boot(place, &kernel, accelerator, &EQUIPMENT)
    })
}
