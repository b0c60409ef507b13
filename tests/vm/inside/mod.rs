//! The program that runs inside the test VM. As init, it sets up the system and executes the host's commands until
//! power-off. With other arguments, the same binary runs the VM's other processes.

mod node;
mod runtime;

use std::{
    cell::LazyCell,
    env,
    ffi::OsStr,
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    mem::MaybeUninit,
    os::{fd::AsRawFd, unix::process::CommandExt},
    path::PathBuf,
    process::{Command, ExitCode},
};

use anyhow::{Context, bail};
use clap::Parser;
use nix::mount::{MsFlags, mount};

use self::node::Node;
use super::{
    links::set_up,
    protocol::{Order, Response},
};
use crate::{
    registry,
    support::{
        lab::{RunId, traffic::server},
        runner::{Case, Scope, Verdict},
    },
};

/// The serial port on which the VM receives commands from the host. The kernel logs to a different port.
const LINE: &str = "/dev/ttyS1";
/// Environment variable that makes the VM run an interactive shell instead of the host's commands.
pub(super) const SHELL: &str = "VM_SHELL";

/// The subcommands of the test VM's binary when it does not run as init.
#[derive(clap::Parser)]
enum Role {
    /// Run a pod's test server
    Pod {
        #[arg(long)]
        name: String,
        #[arg(long)]
        port: u16,
    },
    /// Run announcer in the container described by a file
    Contained { file: PathBuf },
}

/// The program name (`argv[0]`) under which the test VM's binary runs the announcer CLI.
const ANNOUNCER: &str = "announcer";

/// Entry point of the guest binary.
#[must_use]
pub fn main() -> ExitCode {
    if std::process::id() == 1 {
        init();
        return ExitCode::FAILURE;
    }
    if env::args().next().is_some_and(|name| name.ends_with(ANNOUNCER)) {
        return announcer::commands::run();
    }
    let done = match Role::parse() {
        Role::Pod { name, port } => server::serve(&name, port),
        Role::Contained { file } => runtime::run(&file),
    };
    done.map_or_else(
        |error| {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

/// Runs as PID 1. The arguments are the kernel modules to load, in order.
fn init() {
    let work = || match env::var_os(SHELL) {
        Some(shell) => attend(&shell),
        None => serve(),
    };
    if let Err(error) = start().and_then(|()| work()) {
        // The host shows the end of the console log if the VM exits without a verdict.
        eprintln!("VM init failed: {error:#}");
    }
    // SAFETY: neither call takes a pointer.
    unsafe {
        libc::sync();
        libc::reboot(libc::RB_POWER_OFF);
    }
}

/// Mounts the system file systems, loads the modules and brings up loopback.
fn start() -> anyhow::Result<()> {
    for (kind, at) in [
        ("devtmpfs", "/dev"),
        ("proc", "/proc"),
        ("sysfs", "/sys"),
        ("tmpfs", "/run"),
        ("tmpfs", "/tmp"),
        ("bpf", "/sys/fs/bpf"),
        ("cgroup2", "/sys/fs/cgroup"),
        ("securityfs", "/sys/kernel/security"),
    ] {
        let none: Option<&str> = None;
        mount(Some(kind), at, Some(kind), MsFlags::empty(), none).with_context(|| format!("mounting {at}"))?;
    }
    for module in env::args().skip(1) {
        load_module(&module).with_context(|| format!("loading module {module}"))?;
    }
    set_up("lo")
}

/// Runs an interactive shell on the console until it exits.
fn attend(shell: &OsStr) -> anyhow::Result<()> {
    set_up("eth0")?;
    // Put `announcer` on the PATH.
    std::os::unix::fs::symlink("/init", format!("/usr/bin/{ANNOUNCER}"))?;
    let mut command = Command::new(shell);
    let console = File::options().read(true).write(true).open("/dev/ttyS0")?;
    command.stdin(console.try_clone()?).stdout(console.try_clone()?).stderr(console);
    command.env("PS1", "vm:\\w# ").env_remove(SHELL);
    // SAFETY: both calls are async-signal-safe and affect only the child, making the console its controlling terminal.
    unsafe {
        command.pre_exec(|| {
            nix::unistd::setsid()?;
            match libc::ioctl(0, libc::TIOCSCTTY, 0) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            }
        });
    }
    command.status().with_context(|| format!("running {}", shell.display())).map(drop)
}

fn load_module(name: &str) -> anyhow::Result<()> {
    let file = File::open(format!("/modules/{name}.ko"))?;
    // SAFETY: the descriptor is open, the parameters are an empty string.
    let done = unsafe { libc::syscall(libc::SYS_finit_module, file.as_raw_fd(), c"".as_ptr(), 0) };
    if done != 0 {
        bail!(io::Error::last_os_error());
    }
    Ok(())
}

fn serve() -> anyhow::Result<()> {
    let mut line = File::options().read(true).write(true).open(LINE).with_context(|| format!("opening {LINE}"))?;
    make_raw(&line).with_context(|| format!("setting {LINE} to raw mode"))?;
    let orders = BufReader::new(line.try_clone()?);
    let mut scope = Scope::new(RunId::new(std::process::id(), 1), false, PathBuf::from("/tmp"));
    let mut node = Node::default();
    // Creating the cases takes more than a second under emulation, and a VM that is a node does not need them.
    let cases = LazyCell::new(all_cases);
    respond(&mut line, &Response::Ready)?;
    for order in orders.lines() {
        let order = order.context("reading a command")?;
        match serde_json::from_str(&order).with_context(|| format!("invalid command {order:?}"))? {
            Order::PowerOff => return Ok(()),
            Order::Case(name) => {
                let verdict = run(&cases, &name, &mut scope);
                for note in scope.take_notes() {
                    respond(&mut line, &Response::Note(note))?;
                }
                respond(&mut line, &Response::Verdict(verdict))?;
            }
            order => {
                let verdict = match node.execute(order) {
                    Ok(said) => {
                        respond(&mut line, &Response::Note(said))?;
                        Verdict::Passed
                    }
                    Err(error) => Verdict::Failed(format!("{error:#}")),
                };
                respond(&mut line, &Response::Verdict(verdict))?;
            }
        }
        respond(&mut line, &Response::Ready)?;
    }
    Ok(())
}

fn all_cases() -> Vec<Case> {
    registry(&Default::default()).into_iter().chain(super::own_cases()).collect()
}

fn run(cases: &[Case], name: &str, scope: &mut Scope) -> Verdict {
    match cases.iter().find(|case| case.name == name) {
        Some(case) => case.run(scope),
        None => Verdict::Failed(format!("the guest binary has no case {name:?}")),
    }
}

fn respond(line: &mut File, answer: &Response) -> anyhow::Result<()> {
    let text = serde_json::to_string(answer)? + "\n";
    line.write_all(text.as_bytes()).context("answering the host")
}

/// Sets the serial port to raw mode: no echo, signals or newline translation.
fn make_raw(line: &File) -> io::Result<()> {
    let mut settings = MaybeUninit::<libc::termios>::uninit();
    // SAFETY: tcgetattr fills the structure or fails; then it is only read and written back.
    unsafe {
        if libc::tcgetattr(line.as_raw_fd(), settings.as_mut_ptr()) != 0 {
            return Err(io::Error::last_os_error());
        }
        let mut settings = settings.assume_init();
        libc::cfmakeraw(&raw mut settings);
        if libc::tcsetattr(line.as_raw_fd(), libc::TCSANOW, &raw const settings) != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Returns the release string of the running kernel.
pub(super) fn release() -> String {
    fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned()
}
