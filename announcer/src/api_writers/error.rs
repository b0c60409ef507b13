//! Errors from writes to the API server, with suggested fixes.

use std::{future::Future, time::Duration};

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A failed write to the API server. `action` is a verb phrase that describes the write, such as "release 10.0.0.1".
/// The error message starts with "cannot {action}".
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The object was modified after the agent read it (409 Conflict). The next round of IP allocation will use the new
    /// version.
    #[error("cannot {action}: the object was modified concurrently")]
    Stale { action: String },
    #[error("cannot {action}: {message}; apply the manifests in deploy/ to create or update the RBAC roles")]
    Forbidden { action: String, message: String },
    /// A `ValidatingAdmissionPolicy` denied the write.
    #[error("cannot {action}: {message}; retrying")]
    Denied { action: String, message: String },
    #[error(
        "cannot {action}: the API server rejected the request: {message}; if the object is a custom resource, \
         apply deploy/crds, because the CRDs may be older than the agent"
    )]
    Refused { action: String, message: String },
    #[error("cannot {action}: {source}; retrying")]
    Failed { action: String, source: Box<kube::Error> },
    #[error("cannot {action}: the request timed out after {REQUEST_TIMEOUT:?}; retrying")]
    TimedOut { action: String },
}

/// Whether the target object of a write existed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    Yes,
    /// The API server returned NotFound. The watch will report the deletion.
    No,
}

/// Sends a write request and waits for the response. Returns [`Found::No`] if the API server responds with NotFound.
///
/// # Errors
/// Fails if the request is unsuccessful or times out. After a timeout, the write may still have been applied.
pub(super) async fn send<T>(
    action: impl Fn() -> String,
    write: impl Future<Output = Result<T, kube::Error>>,
) -> Result<Found, WriteError> {
    match tokio::time::timeout(REQUEST_TIMEOUT, write).await {
        Ok(Ok(_)) => Ok(Found::Yes),
        Ok(Err(kube::Error::Api(status))) if status.code == 404 => Ok(Found::No),
        Ok(Err(error)) => Err(WriteError::new(action(), error)),
        Err(_) => Err(WriteError::TimedOut { action: action() }),
    }
}

impl WriteError {
    fn new(action: String, error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) => match status.code {
                409 => Self::Stale { action },
                _ if status.message.contains("ValidatingAdmissionPolicy") => {
                    Self::Denied { action, message: status.message.clone() }
                }
                403 => Self::Forbidden { action, message: status.message.clone() },
                400 | 422 => Self::Refused { action, message: status.message.clone() },
                _ => Self::Failed { action, source: Box::new(kube::Error::Api(status)) },
            },
            source => Self::Failed { action, source: Box::new(source) },
        }
    }

    /// Whether an admission policy denied the write. This needs attention only if it persists.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Denied { .. })
    }

    /// Whether the write conflicted with a concurrent update. Such conflicts are expected, and the next round of IP
    /// allocation resolves them.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        matches!(self, Self::Stale { .. })
    }
}
