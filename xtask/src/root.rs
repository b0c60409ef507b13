//! Runs single commands as root. xtask itself, and therefore every build, runs as the user who started it.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context as _, Result, bail, ensure};

use crate::setup::{find_program, search_path};

/// Interval at which sudo's cached credentials are renewed. It must be shorter than sudo's `timestamp_timeout`.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// The variables that a root command inherits, in addition to those that start with `ANNOUNCER_`.
const INHERITED_VARIABLES: [&str; 5] = ["http_proxy", "https_proxy", "no_proxy", "NO_COLOR", "RUST_BACKTRACE"];

static IS_AUTHENTICATED: AtomicBool = AtomicBool::new(false);

/// Returns whether the effective user is root, based on the owner of /proc/self.
pub(crate) fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}

/// Returns whether this process is root, or can try to use sudo.
pub(crate) fn is_available() -> bool {
    is_root() || find_program("sudo").is_some()
}

/// Prompts for the sudo password if one is needed, and keeps sudo's cached credentials valid until xtask exits. Does
/// nothing as root, or if it has succeeded before. `purpose` completes the sentence "Using sudo to …".
///
/// # Errors
/// Fails if sudo is not installed, refuses the user, or needs a password while there is no terminal.
pub(crate) fn authenticate(purpose: &str) -> Result<()> {
    if is_root() || IS_AUTHENTICATED.load(Ordering::Relaxed) {
        return Ok(());
    }
    if find_program("sudo").is_none() {
        bail!("root is required to {purpose}, but sudo is not installed. {}", grant_sudo_remedy());
    }
    eprintln!("Using sudo to {purpose}. Builds run as your user.");
    // `sudo --validate` would prompt even a NOPASSWD user, if another rule for that user needs a password.
    let status = through_sudo(&Command::new("true"))?.status().context("cannot start sudo")?;
    ensure!(
        status.success() || has_terminal(),
        "cannot use sudo without a terminal, because it needs a password or refuses this user; run this command in \
         a terminal (over SSH, use `ssh -t`)"
    );
    ensure!(
        status.success(),
        "sudo failed ({status}). If you mistyped the password, try again. If you have no sudo rights: {}",
        grant_sudo_remedy()
    );
    IS_AUTHENTICATED.store(true, Ordering::Relaxed);
    thread::spawn(renew_credentials);
    Ok(())
}

/// Returns a command that runs `command` as root, with the administration tools in `PATH`. Only the program, the
/// arguments, the working directory and the added variables of `command` are used.
///
/// Call [`authenticate`] before the first long step, so that the user does not have to wait for the prompt.
///
/// # Errors
/// Fails if the user cannot use sudo.
pub(crate) fn command(mut command: Command) -> Result<Command> {
    if is_root() {
        command.env("PATH", env::join_paths(search_path())?);
        return Ok(command);
    }
    authenticate(&format!("run {}", command.get_program().display()))?;
    through_sudo(&command)
}

fn through_sudo(command: &Command) -> Result<Command> {
    let added = || command.get_envs().filter_map(|(name, value)| Some((name, value?)));
    let inherited = env::vars_os().map(|(name, _)| name).filter(is_inherited);
    let names: Vec<OsString> = inherited.chain(added().map(|(name, _)| name.to_owned())).collect();

    let mut sudo = Command::new("sudo");
    if !has_terminal() {
        sudo.arg("--non-interactive");
    }
    // With the user's HOME, tools such as kubectl would leave root's files there.
    sudo.arg("--set-home");
    sudo.args(names.iter().map(|name| format!("--preserve-env={}", name.display()))).envs(added());
    // sudo replaces PATH with its `secure_path`, even if PATH is preserved.
    let mut path = OsString::from("PATH=");
    path.push(env::join_paths(search_path())?);
    sudo.args(["--", "env"]).arg(path).arg(command.get_program()).args(command.get_args());
    sudo.current_dir(command.get_current_dir().map_or_else(|| ".".into(), PathBuf::from));
    Ok(sudo)
}

fn is_inherited(name: &OsString) -> bool {
    name.to_str().is_some_and(|name| name.starts_with("ANNOUNCER_") || INHERITED_VARIABLES.contains(&name))
}

/// Returns whether sudo has a terminal on which it can prompt.
fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Renews the cached credentials until xtask exits.
fn renew_credentials() {
    let mut sudo = Command::new("sudo");
    sudo.args(["--non-interactive", "--validate"]).stdin(Stdio::null());
    // If the first renewal fails, sudo needs no password, or does not cache one.
    let is_cached = sudo.output().is_ok_and(|output| output.status.success());
    if !is_cached {
        return;
    }
    loop {
        thread::sleep(RENEWAL_INTERVAL);
        // The credentials expire while the machine is suspended. Renewals succeed again after the next prompt.
        let _expired = sudo.output();
    }
}

fn grant_sudo_remedy() -> &'static str {
    "On Debian, run this with root's password, and log in again:\n  su --login --command \"apt-get update && apt-get \
     install --yes sudo && usermod --append --groups sudo $(id --user --name)\""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sudo_command_keeps_arguments_directory_and_added_variables() {
        let mut command = Command::new("/checkout/announcer-tests");
        command.args(["--filter", "two words"]).env("KUBEBUILDER_ASSETS", "/assets").current_dir("/checkout");
        let sudo = through_sudo(&command).unwrap();
        let arguments: Vec<_> = sudo.get_args().map(|argument| argument.to_str().unwrap()).collect();
        assert!(arguments.ends_with(&["/checkout/announcer-tests", "--filter", "two words"]), "{arguments:?}");
        assert!(arguments.contains(&"--preserve-env=KUBEBUILDER_ASSETS"), "{arguments:?}");
        assert!(arguments.iter().any(|argument| argument.starts_with("PATH=") && argument.contains("/usr/sbin")));
        assert!(sudo.get_envs().any(|(name, value)| name == "KUBEBUILDER_ASSETS" && value.unwrap() == "/assets"));
        assert_eq!(sudo.get_current_dir().unwrap(), "/checkout");
    }

    // With these variables, root's tools would write to the user's directories.
    #[test]
    fn root_command_does_not_inherit_user_directories() {
        for name in ["HOME", "CARGO_HOME", "RUSTUP_HOME", "XDG_CACHE_HOME", "TMPDIR"] {
            assert!(!is_inherited(&name.into()), "{name}");
        }
        assert!(is_inherited(&"ANNOUNCER_LOG".into()));
    }
}
