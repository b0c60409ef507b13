//! A minimal client for the QEMU Machine Protocol (`docs/interop/qmp-spec.txt` in QEMU 7.2).

use std::{
    io::{BufRead, BufReader, Write},
    os::unix::net::UnixStream,
    path::Path,
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Executes one command in the QEMU process that listens on `socket`.
///
/// # Errors
/// Fails if QEMU does not respond or rejects the command.
pub(super) fn execute(socket: &Path, command: &str, arguments: Value) -> anyhow::Result<()> {
    let stream = UnixStream::connect(socket).with_context(|| format!("connecting to {}", socket.display()))?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let mut lines = BufReader::new(&stream).lines();
    for request in [json!({"execute": "qmp_capabilities"}), json!({"execute": command, "arguments": arguments})] {
        (&stream).write_all(request.to_string().as_bytes())?;
        // Skip the greeting and asynchronous events.
        loop {
            let message: Value = serde_json::from_str(&lines.next().context("QEMU closed its QMP socket")??)?;
            ensure!(message.get("error").is_none(), "QEMU rejected {request}: {message}");
            if message.get("return").is_some() {
                break;
            }
        }
    }
    Ok(())
}
