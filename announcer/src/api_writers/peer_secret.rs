//! Creates the Secret with the agents' shared key if it is missing. Only the first create request succeeds, so all
//! agents get the same key.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use announcer_core::names;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, api::PostParams};
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::json;
use tokio::time::sleep;
use tracing::{info, warn};

/// The entry in the Secret's `data` that holds the key that authenticates traffic between agents. It is also the file
/// name in the mounted volume.
pub const FIELD: &str = "key";

/// Delay before the second request. Each further delay is twice as long.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(30);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// Creates the Secret `name` with a random key that authenticates traffic between agents, unless it exists. Returns
/// when the key file `file` has content.
///
/// After the Secret is created, each kubelet takes up to about two minutes to update the agent's Secret volume.
/// The request is repeated until then, because the Secret may be deleted in the meantime.
pub async fn ensure(client: Client, namespace: String, name: String, file: PathBuf) {
    let secrets: Api<Secret> = Api::namespaced(client, &namespace);
    let params = PostParams { field_manager: Some(names::MANAGER_NODE.to_owned()), ..PostParams::default() };
    let mut delay = FIRST_RETRY_DELAY;
    while !has_content(&file) {
        let Some(secret) = secret(&name) else {
            warn!(
                "cannot generate the key that authenticates traffic between agents: the system random number \
                 generator failed"
            );
            return;
        };
        match secrets.create(&params, &secret).await {
            Ok(_) => info!(secret = name, "created the Secret with the key that authenticates traffic between agents"),
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => warn!(
                secret = name,
                "cannot create the Secret with the key that authenticates traffic between agents: {error}; retrying"
            ),
        }
        sleep(delay).await;
        delay = MAX_RETRY_DELAY.min(2 * delay);
    }
}

fn has_content(file: &Path) -> bool {
    std::fs::metadata(file).is_ok_and(|file| file.len() > 0)
}

fn secret(name: &str) -> Option<Secret> {
    let mut key = [0_u8; 32];
    SystemRandom::new().fill(&mut key).ok()?;
    let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    serde_json::from_value(json!({
        "metadata": { "name": name, "labels": { "app.kubernetes.io/part-of": "announcer" } },
        "stringData": { FIELD: hex + "\n" },
    }))
    .ok()
}

#[cfg(test)]
mod tests {
    use announcer_node::peers::key::Keys;

    use super::*;

    #[test]
    fn each_generated_secret_has_distinct_valid_key() {
        let key = |secret: &Secret| secret.string_data.as_ref().unwrap()[FIELD].clone();
        let (one, two) = (secret("announcer-peers").unwrap(), secret("announcer-peers").unwrap());
        Keys::parse(&key(&one)).unwrap();
        assert_ne!(key(&one), key(&two));
    }
}
