//! Controls headless Chromium with the DevTools protocol, over a pipe.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, Stdio},
    sync::mpsc::{Receiver, channel},
    thread,
    time::Duration,
};

use anyhow::{Context, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::support::{lab::Namespace, wait::wait_for};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A browser with one tab.
#[derive(Debug)]
pub(super) struct Browser {
    child: Child,
    messages: Receiver<Value>,
    session: Option<String>,
    last_id: u64,
}

impl Browser {
    /// Starts `chromium` on `machine`, and opens `url`.
    pub(super) fn open(chromium: &Path, machine: &Namespace, profile: &Path, url: &str) -> anyhow::Result<Self> {
        let mut command = machine.command("sh");
        // Chromium reads commands from descriptor 3, and writes responses to 4.
        command.args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 >/dev/null 2>&1"#]).arg(chromium);
        // Chromium's sandbox does not work as root.
        command.args(["--no-sandbox", "--disable-gpu", "--no-proxy-server", "--remote-debugging-pipe"]);
        command.arg(format!("--user-data-dir={}", profile.display()));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("starting Chromium")?;
        let output = BufReader::new(child.stdout.take().context("Chromium has no output")?);
        let (sender, messages) = channel();
        thread::spawn(move || {
            let mut parsed = output.split(0).map_while(|bytes| serde_json::from_slice::<Value>(&bytes.ok()?).ok());
            parsed.try_for_each(|message| sender.send(message)).is_ok()
        });
        let mut browser = Self { child, messages, session: None, last_id: 0 };
        let tab = browser.call("Target.createTarget", json!({"url": url}))?;
        let attached = browser.call("Target.attachToTarget", json!({"targetId": tab["targetId"], "flatten": true}))?;
        browser.session = attached["sessionId"].as_str().map(str::to_owned);
        Ok(browser)
    }

    fn call(&mut self, method: &str, params: Value) -> anyhow::Result<Value> {
        self.last_id += 1;
        let mut request = json!({"id": self.last_id, "method": method, "params": params});
        if let Some(session) = &self.session {
            request["sessionId"] = json!(session);
        }
        self.child.stdin.as_mut().context("Chromium has no input")?.write_all(format!("{request}\0").as_bytes())?;
        loop {
            let message = self.messages.recv_timeout(TIMEOUT).with_context(|| format!("no response to {method}"))?;
            if message["id"] == self.last_id {
                ensure!(message["error"].is_null(), "{method}: {}", message["error"]);
                return Ok(message["result"].clone());
            }
        }
    }

    /// Returns the value of a JavaScript expression.
    pub(super) fn evaluate(&mut self, expression: &str) -> anyhow::Result<Value> {
        let result = self.call("Runtime.evaluate", json!({"expression": expression, "returnByValue": true}))?;
        ensure!(result["exceptionDetails"].is_null(), "{expression}: {}", result["exceptionDetails"]);
        Ok(result["result"]["value"].clone())
    }

    /// Waits until an element matches `selector` and contains `text`.
    pub(super) fn wait(&mut self, selector: &str, text: &str) -> anyhow::Result<()> {
        let (quoted, wanted) = (json!(selector), json!(text));
        let check = format!("[...document.querySelectorAll({quoted})].some(e => e.textContent.includes({wanted}))");
        let what = format!("the page has {selector} with {text:?}");
        let result = wait_for(&what, TIMEOUT, || Ok(self.evaluate(&check)? == true));
        result.with_context(|| format!("the page: {:?}", self.evaluate("document.body.innerText")))
    }

    /// Sets the size of the viewport and the preferred colour scheme.
    pub(super) fn emulate(&mut self, (width, height): (u32, u32), scheme: &str) -> anyhow::Result<()> {
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1.5, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size)?;
        self.call(
            "Emulation.setEmulatedMedia",
            json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]}),
        )?;
        self.evaluate("dispatchEvent(new Event('resize'))").map(drop)
    }

    /// Writes the top of the page to a PNG file, without the scrollbar. The image ends below the last element that
    /// matches the selector `rows` and fits into the viewport.
    pub(super) fn screenshot(&mut self, file: &Path, rows: &str) -> anyhow::Result<()> {
        let width = self.evaluate("document.documentElement.clientWidth")?;
        let height = self.evaluate(&format!(
            "[...document.querySelectorAll({})].map(row => Math.floor(row.getBoundingClientRect().bottom))
                .findLast(bottom => bottom <= innerHeight)",
            json!(rows)
        ))?;
        let clip = json!({"x": 0, "y": 0, "width": width, "height": height, "scale": 1});
        let image = self.call("Page.captureScreenshot", json!({"clip": clip}))?;
        Ok(fs::write(file, STANDARD.decode(image["data"].as_str().context("no image")?)?)?)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
