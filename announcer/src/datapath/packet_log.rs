//! Forwards the datapath's debug output to the agent's log. Only builds with the `ebpf-log` feature produce this
//! output; release builds do not.

use std::{io, os::fd::AsRawFd, thread};

use announcer_ebpf::abi::Outcome;
use aya::Ebpf;
use aya_log::{EbpfLogger, Error};
use log::{Log, Metadata, Record};
use tracing::{debug, warn};

/// Poll timeout in milliseconds.
const POLL_MS: libc::c_int = 1_000;

/// Starts a thread that logs the debug output of a loaded eBPF object until the process exits.
pub(super) fn follow(object: &mut Ebpf, link: &str) {
    let mut lines = match EbpfLogger::init_with_logger(object, PacketLogger { link: link.to_owned() }) {
        Ok(lines) => lines,
        Err(Error::MapNotFound) => return,
        Err(error) => {
            warn!(link, %error, "cannot read the datapath's debug log");
            return;
        }
    };
    // A thread, since attaching is synchronous and this is for debugging only.
    let started = thread::Builder::new().name(format!("log-{link}")).spawn(move || {
        loop {
            let mut wait = libc::pollfd { fd: lines.as_raw_fd(), events: libc::POLLIN, revents: 0 };
            // SAFETY: one valid pollfd on the stack; the descriptor is open for as long as `lines` is.
            let ready = unsafe { libc::poll(&raw mut wait, 1, POLL_MS) };
            if ready < 0 && io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
                return;
            }
            lines.flush();
        }
    });
    if let Err(error) = started {
        warn!(link, %error, "cannot start the thread that reads the datapath's debug log");
    }
}

/// Writes the datapath's debug output to the agent's log.
struct PacketLogger {
    link: String,
}

impl Log for PacketLogger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        debug!(target: "announcer::packet", link = self.link, "{}", with_outcome_name(&record.args().to_string()));
    }

    fn flush(&self) {}
}

/// Replaces the packet outcome number at the start of a datapath log line with the outcome's name.
#[must_use]
pub fn with_outcome_name(line: &str) -> String {
    let outcome = line.split_once(' ').and_then(|(number, rest)| Some((number.parse::<usize>().ok()?, rest)));
    match outcome.and_then(|(number, rest)| Some((Outcome::ALL.get(number)?, rest))) {
        Some((outcome, rest)) => format!("{}: {rest}", outcome.name()),
        None => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datapath_outcome_number_in_log_line_is_replaced_with_name() {
        let line = format!("{} 10.0.0.1 to 10.0.0.2", Outcome::Forwarded as u32);
        assert_eq!(with_outcome_name(&line), "forwarded: 10.0.0.1 to 10.0.0.2");
    }

    #[test]
    fn log_line_without_datapath_outcome_number_is_unchanged() {
        for line in ["", "boo", "9999 10.0.0.1", "forwarded 1"] {
            assert_eq!(with_outcome_name(line), line);
        }
    }
}
