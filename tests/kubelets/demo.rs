//! Runs the demo with release binaries that are downloaded from an HTTP server on loopback.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    path::PathBuf,
    process::Command,
    thread,
};

use anyhow::{Context, ensure};

use super::machine::image;
use crate::{
    demo::{NEXT_PAGE, OUTAGE_ROW, SUMMARY_HEADING, SURVIVORS_ROW},
    support::{
        pages::{blocks::DEMO_OF_RELEASE, repository},
        runner::Scope,
    },
};

/// Starts an HTTP server for the directory `files`, and returns its URL. The server stops after four requests.
///
/// To simulate a corrupted download, the server appends one byte to each file whose name ends with the value of
/// `corrupted`.
fn serve(files: PathBuf, corrupted: &'static str) -> anyhow::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", listener.local_addr()?);
    thread::spawn(move || -> anyhow::Result<()> {
        for stream in listener.incoming().take(4) {
            let mut stream = stream?;
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let name = head.first().and_then(|line| line.split([' ', '/']).nth(2)).context("no request")?;
            let mut body = fs::read(files.join(name))?;
            body.extend(name.ends_with(corrupted).then_some(0));
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len())?;
            stream.write_all(&body)?;
        }
        Ok(())
    });
    Ok(url)
}

/// Runs the documented demo command with an empty Cargo target directory, first with corrupted release binaries and
/// then with intact ones.
pub(super) fn from_release(scope: &mut Scope) -> anyhow::Result<()> {
    let built = image("announcer")?;
    let line = DEMO_OF_RELEASE.text()?;
    let arguments = line.trim().strip_prefix("cargo xtask ").context("not an xtask command")?;
    let target = tempfile::tempdir()?;
    let demo = |corrupted| {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("\"$0\" {arguments}")]).arg(built.with_file_name("xtask"));
        shell.env("release", serve(built.with_file_name("release-files"), corrupted)?);
        anyhow::Ok(shell.env("CARGO_TARGET_DIR", target.path()).env("XDG_CACHE_HOME", target.path()).output()?)
    };
    let refused = demo(std::env::consts::ARCH)?;
    ensure!(String::from_utf8_lossy(&refused.stderr).contains("sha256sums.txt"), "{refused:?}");
    let shown = demo("nothing")?;
    let printed = String::from_utf8_lossy(&shown.stdout);
    ensure!(shown.status.success(), "{shown:?}");
    ensure!(!target.path().join("debug").exists(), "the demo compiled code instead of using the release");

    let (_, summary) = printed.split_once(SUMMARY_HEADING).with_context(|| format!("no summary in {printed}"))?;
    let outage_secs = figure(summary, OUTAGE_ROW)?;
    ensure!(outage_secs > 0.0 && outage_secs < 1.0, "the outage is not that of a failover: {summary}");
    let survivors = figure(summary, SURVIVORS_ROW)?;
    ensure!(survivors > 0.0, "no connection survived: {summary}");
    ensure!(summary.trim_end().ends_with(NEXT_PAGE), "the demo does not end with the next step: {summary}");
    ensure!(repository().join(NEXT_PAGE).is_file(), "the demo refers to {NEXT_PAGE}, which does not exist");
    scope.note(format!("an outage of {outage_secs} s, and {survivors} surviving connections"));
    Ok(())
}

/// Returns the first number in the summary's row with this label.
fn figure(summary: &str, label: &str) -> anyhow::Result<f64> {
    let row =
        summary.lines().find(|line| line.contains(label)).with_context(|| format!("no {label:?} in {summary}"))?;
    row.split_whitespace().find_map(|word| word.parse().ok()).with_context(|| format!("no number in {row}"))
}
