//! An interactive VM with a test kernel and the guest binary, using this terminal as its console.

use std::path::PathBuf;

use anyhow::{Context, ensure};

use super::{
    accelerator::Accelerator,
    inside,
    kernel::{GENERIC, KERNELS, Kernel},
    machine::{self, Nics, VmConfig},
    programs,
};
use crate::support::{
    lab::{RunId, reaper},
    runner::Scope,
};

/// Host binaries to copy into the VM, if installed. The first is the shell.
const PROGRAMS: [&str; 25] = [
    "bash", "cat", "ls", "grep", "head", "tail", "ps", "mount", "umount", "mkdir", "rm", "dmesg", "uname", "sleep",
    "kill", "ip", "bridge", "tc", "ss", "ethtool", "nft", "ping", "tcpdump", "bpftool", "sysctl",
];

/// Options of the interactive VM.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Kernel to boot
    #[arg(long, default_value = KERNELS[1], value_parser = [KERNELS[0], KERNELS[1], KERNELS[2], GENERIC])]
    kernel: String,
}

/// Boots the VM and waits until its shell exits.
///
/// # Errors
/// Fails if the kernel or bash is missing, or if the VM does not start.
pub fn shell(options: &Options) -> anyhow::Result<()> {
    let run = RunId::new(std::process::id(), 1);
    let ended = boot(run, &options.kernel);
    reaper::remove(&run);
    ended
}

fn boot(run: RunId, kernel: &str) -> anyhow::Result<()> {
    let directory = reaper::create_directory(run)?;
    let kernel = Kernel::find(kernel)?;
    let accelerator = Accelerator::choose(&Scope::new(run, false, directory.clone()), &kernel)?;
    let found: Vec<&str> = PROGRAMS.into_iter().filter(|program| programs::find(program).is_some()).collect();
    let shell = programs::find(PROGRAMS[0]).context("the VM needs bash, which is not installed")?;
    let config = VmConfig { modules: &kernel.all_modules(), programs: &found, nics: Nics::Nowhere };
    println!(
        "Linux {} using {}; `announcer` is on the PATH. Type `exit` to shut down, or Ctrl-A X to kill the VM.",
        kernel.release,
        accelerator.name()
    );
    let initramfs: PathBuf = directory.join("initramfs");
    let variables = format!("{}={}", inside::SHELL, shell.display());
    let mut command = machine::command(&kernel, accelerator, &config, &initramfs, &variables)?;
    let status = command.args(["-serial", "mon:stdio"]).status().context("starting qemu-system-x86_64")?;
    ensure!(status.success(), "QEMU exited with {status}");
    Ok(())
}
