use std::{
    env,
    fs::{self, File},
    io::{BufRead, BufReader, BufWriter, Write},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    time::{Duration, Instant},
};

use announcer_core::state::Mac;
use anyhow::{Context, bail};
use serde_json::json;

use super::{
    accelerator::Accelerator,
    initramfs::Archive,
    kernel::{Kernel, directory, guest},
    programs,
    protocol::{Order, Response, ResponseReader},
    qmp,
};
use crate::{
    packets::verifier::OBJECT,
    support::{
        lab::{Namespace, RunId, reaper},
        runner::Verdict,
    },
};

const QEMU: &str = "qemu-system-x86_64";
/// VM memory in MiB, enough for the default map sizes.
const MEMORY: u32 = 768;
/// Timeout for a command that the host sends to the VM. The slowest one starts an agent, without waiting for it to be
/// ready.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const POWER_OFF: Duration = Duration::from_secs(20);
/// The `PATH` in the VM.
const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
/// Number of console log lines to include in an error.
const CONSOLE_TAIL_LINES: usize = 30;

/// A VM's modules, binaries and NICs.
#[derive(Debug, Clone)]
pub(super) struct VmConfig<'a> {
    /// Kernel modules to load at boot, along with their dependencies.
    pub(super) modules: &'a [&'a str],
    /// Host binaries to copy into the VM.
    pub(super) programs: &'a [&'static str],
    pub(super) nics: Nics,
}

/// A VM's NICs. They are virtio-net unless stated otherwise.
#[derive(Debug, Clone)]
pub(super) enum Nics {
    None,
    /// One NIC whose packets are discarded.
    Nowhere,
    /// Two NICs connected to the same hub. The first is a vmxnet3, which strips VLAN tags on receive, as most hardware
    /// NICs do and virtio-net does not.
    Joined,
    /// One NIC for each entry in `taps`, which gives the name of a tap device on the lab's LAN and the NIC's MAC
    /// address.
    Lan {
        lan: Namespace,
        taps: Vec<(String, Mac)>,
        queues: u8,
        model: Model,
    },
}

/// A NIC model. The physical ones need the generic kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Model {
    Virtio,
    /// Intel 82574L, whose driver has no native XDP.
    E1000e,
    /// Intel 82576, whose driver has native XDP and resets the link to attach it.
    Igb,
}

impl Model {
    /// Returns the name of the kernel module.
    pub(super) fn driver(self) -> &'static str {
        match self {
            Self::Virtio => "virtio_net",
            Self::E1000e => "e1000e",
            Self::Igb => "igb",
        }
    }

    /// Returns QEMU's name for the device, with its options.
    fn device(self) -> &'static str {
        match self {
            // LACP does not aggregate a NIC whose speed and duplex mode are unknown.
            Self::Virtio => "virtio-net-pci,speed=1000,duplex=full",
            Self::E1000e | Self::Igb => self.driver(),
        }
    }

    /// Returns the QEMU for the model. Debian 12's has no igb, so setup unpacks a newer one there.
    fn emulator(self) -> anyhow::Result<PathBuf> {
        if self != Self::Igb {
            return Ok(QEMU.into());
        }
        let newer = directory()?.join("qemu/usr/bin").join(QEMU);
        Ok(if newer.is_file() { newer } else { QEMU.into() })
    }
}

/// The run ID, log directory and VM name that determine the paths of a VM's files.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) run: RunId,
    pub(super) logs: &'a Path,
    pub(super) name: &'a str,
}

/// A running VM that accepts commands. Killed on drop.
#[derive(Debug)]
pub(super) struct Machine {
    qemu: Child,
    orders: ChildStdin,
    lines: mpsc::Receiver<String>,
    /// Path of the kernel console log.
    console: PathBuf,
    initramfs: PathBuf,
    /// Path of QEMU's QMP socket.
    monitor: PathBuf,
    ready_by: Instant,
}

impl Machine {
    /// Boots and waits until the VM is ready.
    pub(super) fn boot(
        place: Place,
        kernel: &Kernel,
        accelerator: Accelerator,
        config: &VmConfig,
    ) -> anyhow::Result<Self> {
        let mut machine = Self::start(place, kernel, accelerator, config)?;
        machine.wait_ready()?;
        Ok(machine)
    }

    /// Starts the VM without waiting. The console log goes to the log directory, and the agent's log to the run
    /// directory.
    pub(super) fn start(
        Place { run, logs, name }: Place,
        kernel: &Kernel,
        accelerator: Accelerator,
        config: &VmConfig,
    ) -> anyhow::Result<Self> {
        let directory = reaper::create_directory(run)?;
        let log = |of: &str| logs.join(format!("{}-{name}-{of}.log", run.number()));
        let console = log("console");
        let initramfs = directory.join(format!("{name}.initramfs"));
        let mut command = command(kernel, accelerator, config, &initramfs, "")?;
        append_to("console", &console, &mut command);
        command.args(["-serial", "stdio"]);
        append_to("agent", &directory.join(format!("agent-{name}.log")), &mut command);
        let monitor = directory.join(format!("{name}.qmp"));
        command.args(["-qmp", &format!("unix:{},server=on,wait=off", monitor.display())]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(log("qemu"))?);
        // SAFETY: setsid is async-signal-safe and affects only the child. It lets QEMU outlive a case whose lab is
        // kept.
        unsafe { command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?)) };
        let mut qemu = command.spawn().context("starting qemu-system-x86_64 (package qemu-system-x86)")?;
        reaper::record_process(run, qemu.id()).context("recording a process")?;
        let orders = qemu.stdin.take().context("QEMU has no stdin")?;
        let answers = qemu.stdout.take().context("QEMU has no stdout")?;
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(answers).split(b'\n').map_while(Result::ok) {
                if sender.send(String::from_utf8_lossy(&line).trim().to_owned()).is_err() {
                    return;
                }
            }
        });
        let ready_by = Instant::now() + accelerator.boot_limit();
        Ok(Self { qemu, orders, lines, console, initramfs, monitor, ready_by })
    }

    /// Waits until the VM accepts commands.
    pub(super) fn wait_ready(&mut self) -> anyhow::Result<()> {
        let first = self.line(self.ready_by).context("the VM did not boot")?;
        if serde_json::from_str(&first).ok() != Some(Response::Ready) {
            bail!("unexpected first message from the VM: {first:?}");
        }
        // The file uses host memory, and the VM has its own copy by now.
        let _ = fs::remove_file(&self.initramfs);
        Ok(())
    }

    /// Executes a command in the VM and returns its output. Not used for commands that run a test case.
    pub(super) fn execute(&mut self, order: &Order) -> anyhow::Result<String> {
        match self.order(order, COMMAND_TIMEOUT)? {
            (notes, Verdict::Passed) => Ok(notes.join("\n")),
            (_, Verdict::Failed(why) | Verdict::Skipped(why)) => bail!("{order:?}: {why}"),
        }
    }

    /// Sends a command to the VM, and returns the notes (output and measurements) and the pass or fail verdict that the
    /// VM reports.
    ///
    /// # Errors
    /// Fails on a kernel panic, a stall or a timeout, or if the VM does not send exactly one verdict.
    pub(super) fn order(&mut self, order: &Order, limit: Duration) -> anyhow::Result<(Vec<String>, Verdict)> {
        self.send(order)?;
        let deadline = Instant::now() + limit;
        let mut reader = ResponseReader::default();
        while !reader.feed(&self.line(deadline)?)? {}
        reader.conclude().context("the VM sent no verdict")
    }

    /// Sets the carrier of the NIC that is connected to the tap device `tap`.
    pub(super) fn set_carrier(&self, tap: &str, up: bool) -> anyhow::Result<()> {
        qmp::execute(&self.monitor, "set_link", json!({"name": tap, "up": up}))
    }

    /// Shuts the VM down gracefully.
    ///
    /// # Errors
    /// Fails if the VM does not exit, or sends output after its last verdict.
    pub(super) fn power_off(mut self) -> anyhow::Result<()> {
        self.send(&Order::PowerOff)?;
        match self.lines.recv_timeout(POWER_OFF) {
            Ok(line) => bail!("unexpected output from the VM during shutdown: {line:?}"),
            Err(RecvTimeoutError::Timeout) => bail!("the VM did not power off\n{}", self.log_tail()),
            Err(RecvTimeoutError::Disconnected) => Ok(()),
        }
    }

    fn send(&mut self, order: &Order) -> anyhow::Result<()> {
        let line = serde_json::to_string(order)?;
        writeln!(self.orders, "{line}").and_then(|()| self.orders.flush()).context("cannot send a command to the VM")
    }

    /// Reads the next line from the VM, waiting until `deadline`.
    fn line(&self, deadline: Instant) -> anyhow::Result<String> {
        match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(line) => Ok(line),
            Err(RecvTimeoutError::Timeout) => bail!("timed out waiting for the VM\n{}", self.log_tail()),
            // A panic triggers a reboot, which makes QEMU exit. The kernel command line turns stalls into panics.
            Err(RecvTimeoutError::Disconnected) => bail!("the VM exited without a verdict\n{}", self.log_tail()),
        }
    }

    /// The last lines of the console log.
    fn log_tail(&self) -> String {
        let text = fs::read(&self.console).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(CONSOLE_TAIL_LINES)..].join("\n")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}

/// Builds the kernel command line. Arguments after `--` are passed to init.
///
/// The command line enables kernel lockdown, as Talos does. It stops the VM on a panic, an oops or a CPU stall. The
/// stall timeout is one minute, because emulated CPUs are slow.
fn command_line(variables: &str, modules: &[String]) -> String {
    let kernel = "console=ttyS0 lockdown=confidentiality random.trust_cpu=on panic=-1 oops=panic softlockup_panic=1 \
                  watchdog_thresh=60 rcupdate.rcu_cpu_stall_timeout=60 sysctl.kernel.panic_on_rcu_stall=1";
    // The kernel passes unknown parameters to init as environment variables.
    let object = if env::var_os(OBJECT).is_some() { format!("{OBJECT}=/object") } else { String::new() };
    format!("{kernel} quiet PATH={PATH} {variables} {object} -- {}", modules.join(" "))
}

/// Builds the QEMU command, without serial ports. Writes the initramfs to `initramfs` and passes `variables` to init's
/// environment.
pub(super) fn command(
    kernel: &Kernel,
    accelerator: Accelerator,
    config: &VmConfig,
    initramfs: &Path,
    variables: &str,
) -> anyhow::Result<Command> {
    pack(kernel, config, initramfs).with_context(|| initramfs.display().to_string())?;
    let (mut command, processors) = match &config.nics {
        // The tap devices are in the LAN namespace.
        Nics::Lan { lan, queues, model, .. } => (lan.command(model.emulator()?), *queues),
        Nics::None | Nics::Nowhere | Nics::Joined => (Command::new(QEMU), 1),
    };
    command
        .args(accelerator.arguments())
        .args(["-m", &MEMORY.to_string(), "-smp", &processors.to_string(), "-nodefaults", "-display", "none"])
        .args(["-no-reboot", "-append", &command_line(variables, &kernel.modules(config.modules)), "-kernel"])
        .arg(kernel.image())
        .arg("-initrd")
        .arg(initramfs);
    match &config.nics {
        Nics::None => {}
        Nics::Nowhere => {
            command.args(["-netdev", "user,id=n0,restrict=on"]);
            command.args(["-device", "virtio-net-pci,netdev=n0,mac=02:00:00:00:01:00,romfile="]);
        }
        Nics::Joined => {
            for (id, model) in [("n0", "vmxnet3"), ("n1", "virtio-net-pci")] {
                command.args(["-netdev", &format!("hubport,id={id},hubid=0")]);
                command.args(["-device", &format!("{model},netdev={id},romfile=")]);
            }
        }
        Nics::Lan { taps, queues, model, .. } => {
            let (several, vectors) = match queues {
                1 => (String::new(), String::new()),
                // One MSI-X vector per RX and TX queue, plus two for the device.
                _ => (format!(",queues={queues}"), format!(",mq=on,vectors={}", 2 * queues + 2)),
            };
            for (tap, mac) in taps {
                command.args([
                    "-netdev",
                    &format!("tap,id={tap},ifname={tap},script=no,downscript=no,vhost=off{several}"),
                ]);
                let device = format!("{},netdev={tap},mac={mac},romfile={vectors}", model.device());
                command.args(["-device", &device]);
            }
        }
    }
    Ok(command)
}

/// Adds a serial port whose output is appended to `file`.
fn append_to(line: &str, file: &Path, command: &mut Command) {
    command.args(["-chardev", &format!("file,id={line},path={},append=on", file.display())]);
    command.args(["-serial", &format!("chardev:{line}")]);
}

fn pack(kernel: &Kernel, config: &VmConfig, to: &Path) -> anyhow::Result<()> {
    let mut archive = Archive::new(BufWriter::new(File::create(to)?));
    for directory in ["dev", "proc", "sys", "run", "tmp", "modules"] {
        archive.directory(directory)?;
    }
    // The kernel opens this device as init's standard output.
    archive.device("dev/console", 5, 1)?;
    let guest = guest()?;
    archive.file("init", &fs::read(&guest).with_context(|| guest.display().to_string())?)?;
    if let Some(object) = env::var_os(OBJECT) {
        archive.file("object", &fs::read(object)?)?;
    }
    for module in kernel.modules(config.modules) {
        archive.file(&format!("modules/{module}.ko"), &kernel.module(&module)?)?;
    }
    for path in programs::files(config.programs)? {
        let content = fs::read(&path).with_context(|| path.display().to_string())?;
        archive.file(path.to_string_lossy().trim_start_matches('/'), &content)?;
    }
    Ok(archive.finish()?)
}
