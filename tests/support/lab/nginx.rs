//! Runs Debian's nginx in a pod.

use std::{fs, time::Duration};

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};

use super::{Namespace, Pod, Process, RunId};
use crate::support::{kube::Binaries, wait::wait_for};

const TIMEOUT: Duration = Duration::from_secs(20);

/// An nginx master process with one worker. Both are killed on drop.
///
/// nginx responds to `GET /` like the pod's test server, and serves the file that a
/// [`SlowRequest`](super::traffic::SlowRequest) downloads.
#[derive(Debug)]
pub struct Nginx {
    master: Process,
    namespace: Namespace,
}

impl Nginx {
    /// The TCP port on which nginx listens. The pod's test server uses [`super::POD_PORT`].
    pub const PORT: u16 = 8081;
    /// The size of the file `/large`, in bytes.
    pub const FILE_SIZE: usize = 2 << 20;

    /// Starts nginx in `pod`, and waits until it listens.
    pub fn start(run: RunId, pod: &Pod) -> anyhow::Result<Self> {
        let (name, port) = (&pod.name, Self::PORT);
        let prefix = run.directory().join(format!("nginx-{name}"));
        fs::create_dir_all(&prefix)?;
        fs::File::create(prefix.join("large"))?.set_len(Self::FILE_SIZE as u64)?;
        let paths =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path temp;")).concat();
        // Without a master process, SIGQUIT would stop nginx immediately. The small send buffer keeps nginx from
        // completing a request by writing the whole file to the socket.
        let config = format!(
            r#"daemon off; user root; pid pid; error_log stderr notice; events {{}}
            http {{
                access_log off; {paths}
                server {{
                    listen {port} sndbuf=8k;
                    location = / {{ return 200 "pod={name} client=$remote_addr:$remote_port"; }}
                    location = /large {{ root .; add_header X-Pod {name}; }}
                }}
            }}"#
        );
        fs::write(prefix.join("config"), config)?;
        let mut command = pod.namespace.command(Binaries::program("nginx")?);
        command.args(["-e", "stderr", "-c", "config", "-p"]).arg(&prefix);
        let master = Process::start(run, &format!("nginx-{name}"), command)?;
        let nginx = Self { master, namespace: pod.namespace.clone() };
        wait_for("nginx listens", TIMEOUT, || nginx.is_listening()).with_context(|| nginx.master.log())?;
        Ok(nginx)
    }

    fn is_listening(&self) -> anyhow::Result<bool> {
        Ok(!self.namespace.text(&format!("ss -Htln sport = :{}", Self::PORT))?.is_empty())
    }

    /// Starts a graceful shutdown, and waits until nginx has closed its listening socket.
    pub fn quit(&self) -> anyhow::Result<()> {
        self.master.signal(Signal::SIGQUIT)?;
        wait_for("nginx stops listening", TIMEOUT, || Ok(!self.is_listening()?))
    }

    pub fn is_running(&mut self) -> anyhow::Result<bool> {
        Ok(self.master.ended()?.is_none())
    }

    /// Waits until nginx has completed its graceful shutdown.
    pub fn wait_exit(&mut self) -> anyhow::Result<()> {
        let status = self.master.wait(TIMEOUT)?;
        ensure!(status.success(), "nginx exited with {status}: {}", self.master.log_end(10));
        Ok(())
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        // The worker would outlive a killed master process.
        if self.is_running().unwrap_or(false) {
            let _ = killpg(Pid::from_raw(self.master.id().cast_signed()), Signal::SIGKILL);
        }
    }
}
