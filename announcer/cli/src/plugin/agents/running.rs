//! Reads the output and the exit code of a command in a pod.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use kube::api::AttachedProcess;
use serde::de::DeserializeOwned;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::mpsc,
    task::JoinHandle,
};

use super::{AgentError, AgentPod, CHUNK_BYTES, Finished};

/// A piece of a command's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Chunk {
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
}

/// A command that is running in a pod. Dropping this value closes the connection.
#[derive(Debug)]
pub(crate) struct Running {
    pod: AgentPod,
    chunks: mpsc::Receiver<Chunk>,
    exit_code: JoinHandle<Result<u8, AgentError>>,
    /// Output that has been received but not returned.
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

impl Running {
    /// Reads the output of `process` until it exits, or until `failure` completes.
    pub(super) fn new(
        pod: &AgentPod,
        process: AttachedProcess,
        failure: impl Future<Output = AgentError> + Send + 'static,
    ) -> Self {
        let (sender, chunks) = mpsc::channel(16);
        let owned = pod.clone();
        let exit_code = tokio::spawn(async move {
            tokio::select! {
                code = relay(process, &sender) => code.map_err(|reason| owned.unresponsive(reason)),
                error = failure => Err(error),
            }
        });
        Self { pod: pod.clone(), chunks, exit_code, stdout: Vec::new(), stderr: Vec::new() }
    }

    /// Returns the next piece of output, or `None` at the end. Cancel safe.
    pub(crate) async fn chunk(&mut self) -> Option<Chunk> {
        self.chunks.recv().await
    }

    /// Returns the next complete line of standard output without its newline, or `None` at the end. Standard error is
    /// kept for [`Self::finish`]. Cancel safe.
    pub(crate) async fn line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.stdout.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.stdout.drain(..=end).collect();
                return Some(String::from_utf8_lossy(&line[..end]).into_owned());
            }
            self.buffer_chunk().await?;
        }
    }

    /// Returns the next JSON object of standard output, or `None` at the end. Cancel safe.
    ///
    /// # Errors
    /// Fails if the object is not a valid `T`.
    pub(crate) async fn object<T: DeserializeOwned>(&mut self) -> serde_json::Result<Option<T>> {
        loop {
            if let Some(object) = take_object(&mut self.stdout)? {
                return Ok(Some(object));
            }
            if self.buffer_chunk().await.is_none() {
                return Ok(None);
            }
        }
    }

    /// Returns the next bytes of standard output, or `None` at the end. Standard error is kept for [`Self::finish`].
    pub(crate) async fn bytes(&mut self) -> Option<Vec<u8>> {
        while self.stdout.is_empty() {
            self.buffer_chunk().await?;
        }
        Some(std::mem::take(&mut self.stdout))
    }

    /// Removes and returns the standard error output that has been received so far.
    pub(crate) fn take_stderr(&mut self) -> String {
        String::from_utf8_lossy(&std::mem::take(&mut self.stderr)).into_owned()
    }

    async fn buffer_chunk(&mut self) -> Option<()> {
        match self.chunk().await? {
            Chunk::Stdout(bytes) => self.stdout.extend(bytes),
            Chunk::Stderr(bytes) => self.stderr.extend(bytes),
        }
        Some(())
    }

    /// Waits for the command to exit, and returns its exit code and the output that has not been read.
    ///
    /// # Errors
    /// Fails if the connection is lost, or if the agent stops responding.
    pub(crate) async fn finish(mut self) -> Result<Finished, AgentError> {
        while self.buffer_chunk().await.is_some() {}
        let code = (&mut self.exit_code).await.map_err(|error| self.pod.unresponsive(error.to_string()))??;
        let [stdout, stderr] = [&self.stdout, &self.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        Ok(Finished { code, stdout, stderr })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.exit_code.abort();
    }
}

/// Removes the first JSON object from `buffer`. Returns `None` if more output is needed.
fn take_object<T: DeserializeOwned>(buffer: &mut Vec<u8>) -> serde_json::Result<Option<T>> {
    // A large object arrives in many chunks. Parsing it again after each would take quadratic time.
    if !buffer.trim_ascii_end().ends_with(b"}") {
        return Ok(None);
    }
    let mut objects = serde_json::Deserializer::from_slice(buffer).into_iter::<T>();
    match objects.next() {
        Some(Ok(object)) => {
            let end = objects.byte_offset();
            buffer.drain(..end);
            Ok(Some(object))
        }
        Some(Err(error)) if !error.is_eof() => Err(error),
        _ => Ok(None),
    }
}

/// Sends the output of `process` to `sender`, and returns the exit code or the reason why there is none.
async fn relay(mut process: AttachedProcess, sender: &mpsc::Sender<Chunk>) -> Result<u8, String> {
    let (stdout, stderr, status) = (process.stdout(), process.stderr(), process.take_status());
    // If the connection breaks, kube does not close the output streams. The missing status ends the wait instead.
    let status = async {
        let status = futures::future::OptionFuture::from(status).await.flatten();
        status.ok_or_else(|| "the connection closed before the command exited".to_owned())
    };
    let (status, (), ()) =
        tokio::try_join!(status, forward(stdout, Chunk::Stdout, sender), forward(stderr, Chunk::Stderr, sender))?;
    exit_code(&status)
}

async fn forward(
    from: Option<impl AsyncRead + Unpin>,
    chunk: fn(Vec<u8>) -> Chunk,
    sender: &mpsc::Sender<Chunk>,
) -> Result<(), String> {
    let Some(mut from) = from else { return Ok(()) };
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let length = from.read(&mut buffer).await.map_err(|error| error.to_string())?;
        if length == 0 || sender.send(chunk(buffer[..length].to_vec())).await.is_err() {
            return Ok(());
        }
    }
}

/// Extracts the exit code from the Status that ends an exec stream. A Status without one reports why the container
/// runtime could not run the command.
fn exit_code(status: &Status) -> Result<u8, String> {
    if status.status.as_deref() == Some("Success") {
        return Ok(0);
    }
    let mut causes = status.details.iter().flat_map(|details| details.causes.iter().flatten());
    let cause = causes.find(|cause| cause.reason.as_deref() == Some("ExitCode"));
    cause
        .and_then(|cause| cause.message.as_deref()?.parse().ok())
        .ok_or_else(|| status.message.clone().unwrap_or_else(|| "the command ended without an exit code".to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn objects_are_read_regardless_of_indentation_and_chunk_size() {
        let output = b"{\"a\":{\n}\n,\"b\":\"}\"}{\n  \"c\": 1\n}\n";
        for size in 1..=output.len() {
            let (mut buffer, mut objects) = (Vec::new(), Vec::new());
            for chunk in output.chunks(size) {
                buffer.extend_from_slice(chunk);
                objects.extend(std::iter::from_fn(|| take_object::<Value>(&mut buffer).unwrap()));
            }
            assert_eq!(objects, [json!({"a": {}, "b": "}"}), json!({"c": 1})], "{size}");
        }
        assert!(take_object::<Value>(&mut b"{]}".to_vec()).is_err());
    }

    #[test]
    fn exit_code_is_read_from_status_and_runtime_failure_is_error() {
        let code = |status| exit_code(&from_value(status).unwrap());
        assert_eq!(code(json!({"status": "Success"})), Ok(0));
        let causes = json!([{"reason": "ExitCode", "message": "3"}]);
        assert_eq!(code(json!({"status": "Failure", "details": {"causes": causes}})), Ok(3));
        assert_eq!(code(json!({"status": "Failure", "message": "no container"})), Err("no container".to_owned()));
    }
}
