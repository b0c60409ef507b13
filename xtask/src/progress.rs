//! Runs long commands with a progress line, and shows their output only if they fail.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, PipeReader, Write as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

/// Maximum number of output lines to show for a failed command.
const TAIL_LINES: usize = 200;
/// Interval for redrawing the progress line on a terminal.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(20);

/// Runs a command to completion, showing `label` and the elapsed time.
///
/// # Errors
/// Fails if the command cannot be started or exits with an error. The error includes the last lines of its output.
pub(crate) fn step(label: &str, command: &mut Command) -> Result<()> {
    let started = Instant::now();
    let (mut child, output) = spawn(command)?;
    let mut line = StatusLine::new(label, started, command);
    let mut tail = VecDeque::with_capacity(TAIL_LINES);
    let lines = lines_of(output);
    loop {
        match lines.recv_timeout(REDRAW_INTERVAL) {
            Ok(text) => {
                if tail.len() == TAIL_LINES {
                    tail.pop_front();
                }
                line.latest = text.trim().to_string();
                tail.push_back(text);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        line.draw();
    }
    let status = child.wait().with_context(|| format!("{label}: cannot get the exit status of the process"))?;
    line.finish(status.success());
    if !status.success() {
        let output: Vec<String> = tail.into();
        bail!("{label} failed ({status}):\n{}\n\nCommand: {command:?}", output.join("\n"));
    }
    Ok(())
}

/// Runs a command and prints each line of its output for which `pass` returns true.
///
/// # Errors
/// Fails if the command cannot be started.
pub(crate) fn stream(command: &mut Command, mut pass: impl FnMut(&str) -> bool) -> Result<ExitStatus> {
    let (mut child, output) = spawn(command)?;
    for line in lines_of(output) {
        if pass(&line) {
            // Keep running the tests if standard output is closed, for example by `| head`.
            let _ = writeln!(io::stdout(), "{line}");
        }
    }
    child.wait().with_context(|| format!("cannot get the exit status of {command:?}"))
}

/// Formats a duration, for example as `4.2 s` or `2 min 05 s`.
pub(crate) fn elapsed(time: Duration) -> String {
    if time.as_secs() < 60 {
        format!("{:.1} s", time.as_secs_f64())
    } else {
        format!("{} min {:02} s", time.as_secs() / 60, time.as_secs() % 60)
    }
}

/// Spawns a command with standard output and standard error on one pipe, which preserves their order.
fn spawn(command: &mut Command) -> Result<(Child, PipeReader)> {
    let (reader, writer) = io::pipe().context("cannot create a pipe")?;
    let errors = writer.try_clone().context("cannot create a pipe")?;
    let child = command
        .stdin(Stdio::null())
        .stdout(writer)
        .stderr(errors)
        .spawn()
        .with_context(|| format!("cannot start {}", command.get_program().display()))?;
    // Close our copies of the write end, or the reader never gets EOF.
    command.stdout(Stdio::null()).stderr(Stdio::null());
    Ok((child, reader))
}

fn lines_of(output: PipeReader) -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        // Invalid UTF-8 is converted lossily.
        for line in BufReader::new(output).split(b'\n').map_while(io::Result::ok) {
            if sender.send(String::from_utf8_lossy(&line).into_owned()).is_err() {
                break;
            }
        }
    });
    receiver
}

struct StatusLine<'a> {
    label: &'a str,
    started: Instant,
    drawn: Instant,
    latest: String,
    terminal: bool,
}

impl<'a> StatusLine<'a> {
    fn new(label: &'a str, started: Instant, command: &Command) -> Self {
        // If sudo does not cache the password, it prompts again, and a redrawn line would erase the prompt.
        let terminal = io::stderr().is_terminal() && command.get_program() != "sudo";
        if !terminal {
            eprintln!("  {label} ...");
        }
        Self { label, started, drawn: started, latest: String::new(), terminal }
    }

    fn draw(&mut self) {
        let every = if self.terminal { REDRAW_INTERVAL } else { LOG_INTERVAL };
        if self.drawn.elapsed() < every {
            return;
        }
        self.drawn = Instant::now();
        let latest: String = self.latest.chars().filter(|c| !c.is_control()).take(60).collect();
        let text = format!("  {} ({}) {latest}", self.label, elapsed(self.started.elapsed()));
        if self.terminal {
            eprint!("\r\x1b[K{text}");
        } else {
            eprintln!("{text}");
        }
    }

    fn finish(&self, success: bool) {
        let clear = if self.terminal { "\r\x1b[K" } else { "" };
        let word = if success { "done" } else { "FAILED" };
        eprintln!("{clear}  {}: {word} in {}", self.label, elapsed(self.started.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_step_reports_stdout_and_stderr() {
        let error = step("fails", Command::new("sh").args(["-c", "echo out; echo err >&2; exit 3"])).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("out\nerr"), "{text}");
    }

    #[test]
    fn missing_command_is_named_in_error() {
        let error = step("absent", &mut Command::new("/nonexistent/tool")).unwrap_err();
        assert!(error.to_string().contains("/nonexistent/tool"), "{error}");
    }

    #[test]
    fn streaming_command_output_preserves_line_order_and_exit_status() {
        let mut seen = Vec::new();
        let status = stream(Command::new("sh").args(["-c", "echo 1; echo 2; exit 4"]), |line| {
            seen.push(line.to_string());
            false
        });
        assert_eq!(status.unwrap().code(), Some(4));
        assert_eq!(seen, ["1", "2"]);
    }

    #[test]
    fn formats_elapsed_time_in_minutes_and_seconds() {
        assert_eq!(elapsed(Duration::from_millis(4240)), "4.2 s");
        assert_eq!(elapsed(Duration::from_secs(125)), "2 min 05 s");
    }
}
