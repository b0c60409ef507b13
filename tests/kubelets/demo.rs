//! The demo with a release's own programs, which come from a server on loopback.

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
use crate::{pages::blocks::DEMO_OF_RELEASE, runner::Scope};

/// Serves a directory for some requests. `forged`: the end of a name whose file gets one more byte.
fn serve(files: PathBuf, forged: &'static str) -> anyhow::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", listener.local_addr()?);
    thread::spawn(move || -> anyhow::Result<()> {
        for stream in listener.incoming().take(4) {
            let mut stream = stream?;
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let name = head.first().and_then(|line| line.split([' ', '/']).nth(2)).context("no request")?;
            let mut body = fs::read(files.join(name))?;
            body.extend(name.ends_with(forged).then_some(0));
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len())?;
            stream.write_all(&body)?;
        }
        Ok(())
    });
    Ok(url)
}

/// The README's command, in a checkout that has built nothing but xtask.
pub(super) fn from_release(scope: &mut Scope) -> anyhow::Result<()> {
    let built = image("announcer")?;
    let line = DEMO_OF_RELEASE.text()?;
    let arguments = line.trim().strip_prefix("cargo xtask ").context("it is no command of xtask")?;
    let target = tempfile::tempdir()?;
    let demo = |forged| {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("\"$0\" {arguments}")]).arg(built.with_file_name("xtask"));
        shell.env("release", serve(built.with_file_name("release-files"), forged)?);
        anyhow::Ok(shell.env("CARGO_TARGET_DIR", target.path()).env("XDG_CACHE_HOME", target.path()).output()?)
    };
    let refused = demo(std::env::consts::ARCH)?;
    ensure!(String::from_utf8_lossy(&refused.stderr).contains("is not what the release's"), "{refused:?}");
    let shown = demo("nothing")?;
    let said = String::from_utf8_lossy(&shown.stdout);
    ensure!(shown.status.success() && said.contains("What happened"), "{shown:?}");
    ensure!(!target.path().join("debug").exists(), "something was compiled");
    scope.note(said.lines().find(|line| line.contains("cable pulled")).unwrap_or_default().to_owned());
    Ok(())
}
