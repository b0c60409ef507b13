//! Waits for the CRDs that need not be installed: Cilium's, and those for BGP.

use std::time::Duration;

use announcer_core::state::event::{Kind, StateEvent};
use kube::{Api, Client};
use tokio::{sync::mpsc, time::sleep};

use super::{RawObject, WatchedKind};

/// Interval between checks for a missing CRD.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between discovery attempts while the API server is unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns [`WatchedKind::api`] once the CRD is installed, and reports an empty list in the meantime. Returns `None` if
/// `sender` is closed.
pub(super) async fn wait(
    watched: &mut WatchedKind,
    client: &Client,
    namespace: &str,
    sender: &mpsc::Sender<StateEvent>,
) -> Option<Api<RawObject>> {
    let kind = watched.kind;
    // `--cilium-objects read` is pointless without these kinds, but BGP is optional.
    let is_expected = matches!(kind, Kind::CiliumPools | Kind::CiliumPolicies);
    let mut is_reported = false;
    // Check twice, because a starting API server may not serve the CRD yet.
    let mut is_sure = is_expected;
    loop {
        let found = watched.api(client, namespace).await;
        let delay = match found {
            Ok(Some(api)) => {
                if is_reported && is_expected {
                    sender.send(StateEvent::WatchError(kind, None)).await.ok()?;
                }
                return Some(api);
            }
            Ok(None) if is_reported && !is_expected => DISCOVERY_INTERVAL,
            Ok(None) if !is_sure => {
                is_sure = true;
                RETRY_DELAY
            }
            Ok(None) => {
                // The allocator releases an IP only after a recent list of all pools and policies, so these are repeated.
                for event in watched.decode_list(Vec::new()) {
                    sender.send(event).await.ok()?;
                }
                if is_expected && !is_reported {
                    let error = format!(
                        "the CRD for {kind} is not installed; install Cilium's CRDs, or run without --cilium-objects"
                    );
                    tracing::warn!(%kind, "{error}");
                    sender.send(StateEvent::WatchError(kind, Some(error))).await.ok()?;
                }
                is_reported = true;
                DISCOVERY_INTERVAL
            }
            // The other watches report connection errors.
            Err(error) => {
                tracing::debug!(%kind, "{error}");
                RETRY_DELAY
            }
        };
        tokio::select! {
            () = sleep(delay) => {}
            () = sender.closed() => return None,
        }
    }
}
