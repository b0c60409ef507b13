//! Prints the result of a command in the requested output format.

use std::io::{ErrorKind, Write, stdout};

use serde::Serialize;

use super::Output;

/// Prints `value` as JSON, as YAML, or as text formatted by `table`.
pub fn print<T: Serialize>(output: Output, value: &T, table: impl FnOnce(&T) -> String) -> anyhow::Result<()> {
    let text = match output {
        Output::Json => serde_json::to_string_pretty(value)?,
        Output::Yaml => serde_saphyr::to_string(value)?,
        Output::Table => table(value),
    };
    write(&text)
}

/// Prints `text` to standard output. A broken pipe, as caused by `| head`, is not an error.
pub fn write(text: &str) -> anyhow::Result<()> {
    match writeln!(stdout().lock(), "{}", text.trim_end()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}
