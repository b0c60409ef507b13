//! A saved copy of the peers' addresses, for an agent that starts while the API server is unavailable.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use announcer_node::peers::addresses::PeerAddresses;

use crate::saved_file;

/// Name of the file in the run directory that stores the peer addresses.
pub const FILE: &str = "peers.json";

/// Loads the peer addresses saved by an earlier agent process. Returns an empty map if the file is missing or invalid.
#[must_use]
pub fn load(run_dir: &Path) -> PeerAddresses {
    let text = std::fs::read(run_dir.join(FILE)).unwrap_or_default();
    let nodes: BTreeMap<String, Vec<IpAddr>> = serde_json::from_slice(&text).unwrap_or_default();
    nodes.into_iter().map(|(node, addresses)| (node.into(), addresses)).collect()
}

/// Saves the peer addresses for the next agent start, replacing the file atomically.
pub fn save(run_dir: &Path, peer_addresses: &PeerAddresses) {
    let nodes: BTreeMap<&str, &Vec<IpAddr>> =
        peer_addresses.iter().map(|(node, addresses)| (&**node, addresses)).collect();
    saved_file::replace(&run_dir.join(FILE), &serde_json::to_vec(&nodes).unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_addresses_round_trip_through_run_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert!(load(dir.path()).is_empty());
        let peer_addresses: PeerAddresses = [("n2".into(), vec![[192, 0, 2, 2].into()])].into();
        save(dir.path(), &peer_addresses);
        assert_eq!(load(dir.path()), peer_addresses);
        std::fs::write(dir.path().join(FILE), "{\"n2\":[").unwrap();
        assert!(load(dir.path()).is_empty(), "a truncated file");
    }
}
