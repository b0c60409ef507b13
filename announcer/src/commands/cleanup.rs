//! `announcer cleanup`: removes announcer's state from this node and, if possible, the node's heartbeat Lease.

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use announcer_cli::{Output, show};
use announcer_core::{bgp::HOST_LINK, names};
use announcer_kube::{DEFAULT_NAMESPACE, client::connect};
use announcer_node::attach_schedule;
use anyhow::{Context, anyhow, ensure};
use k8s_openapi::api::coordination::v1::Lease;
use kube::{Api, api::DeleteParams};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::{
    agent::{clock::unix_time, pid_lock::RunDirLock, snapshot},
    bgp::remove_host_link,
    config::{PathFlags, Paths},
    datapath::{self, Cleaned},
    l2::remove_multicast_groups,
    nat, peers,
};

/// Timeout for an API server request. It is longer than the client's connect timeout, so that a failed connection is
/// reported with the more specific connect error.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// Delay between attempts to reach the API server.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default, clap::Args)]
pub(super) struct Cleanup {
    #[command(flatten)]
    paths: PathFlags,
    /// Name of this node; if set, the node's heartbeat Lease is also deleted
    #[arg(long, env = "NODE_NAME", value_name = "NAME")]
    node_name: Option<String>,
    /// Comma-separated names of all nodes that are being cleaned, which take turns to detach XDP [default: the nodes
    /// that the agent last saw]
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "node_name")]
    nodes: Vec<String>,
    /// Kubeconfig file used to delete the heartbeat Lease [default: the pod's ServiceAccount]
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Namespace of announcer's Leases [default: announcer-system]
    #[arg(long, env = "POD_NAMESPACE", value_name = "NAME")]
    namespace: Option<String>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Output,
    /// Fail if anything cannot be removed from the node, instead of printing a note
    #[arg(long)]
    check: bool,
    /// Retry until the API server is reachable, and keep running after the cleanup (for use in a DaemonSet)
    #[arg(long)]
    wait: bool,
}

/// The resources that `announcer cleanup` removed from this node.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Removed {
    #[serde(flatten)]
    cleaned: Cleaned,
    /// Number of solicited-node multicast memberships that were removed.
    groups: usize,
    /// Names of the removed nftables tables.
    tables: Vec<&'static str>,
    /// Name of the interface from which VIPs were removed, if any. The agent assigns VIPs to this interface so that an
    /// external routing daemon can advertise them.
    #[serde(rename = "interface")]
    link: Option<&'static str>,
    /// Name of the deleted heartbeat Lease, if any.
    lease: Option<String>,
    /// One message for each resource that could not be removed, with a remedy.
    notes: Vec<String>,
}

impl Cleanup {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let paths = self.paths.load()?;
        // Fails if an agent is running, because it would restore everything.
        let lock = RunDirLock::take(&paths.run_dir)?;
        self.wait_for_turn(&paths)?;
        let mut removed = Removed { cleaned: datapath::cleanup(&paths.bpffs, &paths.run_dir)?, ..Removed::default() };
        match remove_multicast_groups() {
            Ok(groups) => removed.groups = groups,
            Err(error) => removed.notes.push(format!(
                "cannot leave the multicast groups of IPv6 VIPs: {error}; `ip maddress` shows the remaining \
                 static entries"
            )),
        }
        for table in nat::TABLES {
            match nat::remove(table) {
                Ok(existed) => removed.tables.extend(existed.then_some(table)),
                Err(error) => removed
                    .notes
                    .push(format!("cannot remove the nftables table ({error}): run `nft delete table inet {table}`")),
            }
        }
        match remove_host_link() {
            Ok(existed) => removed.link = existed.then_some(HOST_LINK),
            Err(error) => {
                removed.notes.push(format!("{}: run `ip link del {HOST_LINK}`", show::error_message(&error)));
            }
        }
        remove_run_dir(&paths, &mut removed.cleaned);
        drop(lock);
        ensure!(!self.check || removed.notes.is_empty(), "{}", removed.notes.join("; "));
        if let Some(node) = &self.node_name {
            let lease = names::node_lease(node);
            match self.delete_lease(&lease) {
                Ok(true) => removed.lease = Some(lease),
                Ok(false) => {}
                Err(error) => removed.notes.push(format!(
                    "cannot delete the heartbeat Lease ({}): run `kubectl -n {} delete lease {lease}`",
                    show::error_message(&error),
                    self.namespace()
                )),
            }
        }
        show::print(self.output, &removed, table)?;
        if self.wait {
            loop {
                std::thread::park();
            }
        }
        Ok(())
    }

    /// Waits for this node's time slot for detaching XDP. Detaching can reset the NIC, so nodes take turns to avoid
    /// losing connectivity at the same time.
    fn wait_for_turn(&self, paths: &Paths) -> anyhow::Result<()> {
        // Without a node name, an operator is cleaning this node alone.
        let Some(node) = &self.node_name else { return Ok(()) };
        let links = datapath::links_to_interrupt(&paths.bpffs)?;
        if links.is_empty() {
            return Ok(());
        }
        let saved = snapshot::read(&paths.run_dir);
        let nodes = schedule(node, &self.nodes, saved.iter().flat_map(|saved| saved.node_names()).collect())?;
        if attach_schedule::is_slot_of(node, &nodes, unix_time()) {
            return Ok(());
        }
        let links = links.into_iter().collect::<Vec<_>>().join(", ");
        eprintln!(
            "waiting for {node}'s turn to detach XDP; nodes take turns because detaching may bring {links} down \
             for a few seconds"
        );
        while !attach_schedule::is_slot_of(node, &nodes, unix_time()) {
            std::thread::sleep(Duration::from_secs(1));
        }
        Ok(())
    }

    fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE)
    }

    /// Deletes a Lease and returns whether it existed. Retries only with `--wait`.
    fn delete_lease(&self, lease: &str) -> anyhow::Result<bool> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.context("cannot start the async runtime")?.block_on(async {
            let api = connect(self.kubeconfig.clone(), Arc::new(|_, _| {})).await?;
            let leases: Api<Lease> = Api::namespaced(api.client, self.namespace());
            let mut said = String::new();
            loop {
                let error = match timeout(REQUEST_TIMEOUT, leases.delete(lease, &DeleteParams::default())).await {
                    Ok(Ok(_)) => return Ok(true),
                    Ok(Err(kube::Error::Api(status))) if status.code == 404 => return Ok(false),
                    // A client error: retrying would give the same result.
                    Ok(Err(error)) if matches!(&error, kube::Error::Api(status) if status.code < 429) => {
                        return Err(error.into());
                    }
                    Ok(Err(error)) => error.into(),
                    Err(_) => anyhow!("request timed out after {} s", REQUEST_TIMEOUT.as_secs()),
                };
                if !self.wait {
                    return Err(error);
                }
                let why = show::error_message(&error);
                if why != said {
                    eprintln!(
                        "cannot delete the heartbeat Lease {lease} through the API server {}: {why}; retrying",
                        api.url
                    );
                    said = why;
                }
                sleep(RETRY_INTERVAL).await;
            }
        })
    }
}

/// Returns the sorted names of the nodes that take turns: those that are `given`, or otherwise the `saved` ones.
///
/// # Errors
/// Fails if `node` is not among them. An unknown node list must not let all nodes detach XDP together.
fn schedule<'n>(node: &str, given: &'n [String], saved: Vec<&'n str>) -> anyhow::Result<Vec<&'n str>> {
    let mut nodes = if given.is_empty() { saved } else { given.iter().map(String::as_str).collect() };
    ensure!(
        nodes.contains(&node),
        "cannot determine {node}'s turn to detach XDP, because the node list is missing or lacks this node; use \
         `kubectl announcer cleanup`, or list all nodes in --nodes"
    );
    nodes.sort_unstable();
    Ok(nodes)
}

/// Removes announcer's files from the run directory, and the directory itself if it is then empty. Deleting the lock
/// file does not release the caller's lock.
fn remove_run_dir(paths: &Paths, cleaned: &mut Cleaned) {
    let caches = [peers::addresses::FILE, snapshot::FILE].map(|name| paths.run_dir.join(name));
    for file in caches.into_iter().chain([paths.control_socket(), RunDirLock::file(&paths.run_dir)]) {
        if fs::remove_file(&file).is_ok() {
            cleaned.files.push(file);
        }
    }
    // Fails harmlessly if the directory is a mount point, as in a pod, or contains other files.
    if fs::remove_dir(&paths.run_dir).is_ok() {
        cleaned.directories.push(paths.run_dir.clone());
    }
}

fn table(removed: &Removed) -> String {
    let Cleaned { links, maps, directories, files } = &removed.cleaned;
    let mut text = String::new();
    for (what, paths) in [("program", links), ("pin", maps), ("directory", directories), ("file", files)] {
        text.extend(paths.iter().map(|path| format!("removed {what} {}\n", path.display())));
    }
    if removed.groups > 0 {
        text += &format!("removed {} multicast memberships for IPv6 VIPs\n", removed.groups);
    }
    for table in &removed.tables {
        text += &format!("removed nftables table inet {table}\n");
    }
    if let Some(link) = &removed.link {
        text += &format!("removed addresses from interface {link}\n");
    }
    if let Some(lease) = &removed.lease {
        text += &format!("deleted Lease {lease}\n");
    }
    if links.is_empty() && maps.is_empty() {
        text += "No announcer BPF programs or maps found in the --bpffs directory.\n";
    }
    text.extend(removed.notes.iter().map(|note| format!("note: {note}\n")));
    text
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        net::TcpListener,
    };

    use super::*;

    #[test]
    fn cleanup_succeeds_on_clean_node() {
        let dir = tempfile::tempdir().unwrap();
        let cleanup = Cleanup {
            paths: PathFlags {
                config: None,
                bpffs: Some(dir.path().join("bpf")),
                run_dir: Some(dir.path().join("run")),
            },
            ..Cleanup::default()
        };
        cleanup.run().unwrap();
        assert!(!dir.path().join("run").exists());
        cleanup.run().unwrap();
    }

    #[test]
    fn cleanup_removes_run_directory() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(snapshot::FILE), "{}").unwrap();
        fs::write(dir.path().join(peers::addresses::FILE), "{}").unwrap();
        let paths =
            PathFlags { config: None, bpffs: Some(dir.path().join("bpf")), run_dir: Some(dir.path().to_owned()) };
        let cleanup = Cleanup { paths, ..Cleanup::default() };
        cleanup.run().unwrap();
        assert!(!dir.path().exists(), "remaining files: {:?}", fs::read_dir(dir.path()).unwrap().collect::<Vec<_>>());
    }

    #[test]
    fn cleanup_fails_while_agent_is_running() {
        let dir = tempfile::tempdir().unwrap();
        let _agent = RunDirLock::take(dir.path()).unwrap();
        let paths = PathFlags { run_dir: Some(dir.path().to_owned()), ..PathFlags::default() };
        let cleanup = Cleanup { paths, ..Cleanup::default() };
        let error = cleanup.run().unwrap_err().to_string();
        assert!(error.contains(&format!("pid {}", std::process::id())), "{error}");
    }

    #[test]
    fn node_without_node_list_gets_no_turn() {
        assert!(schedule("n1", &[], vec![]).is_err());
        assert!(schedule("n1", &[], vec!["n2"]).is_err());
        assert_eq!(schedule("n1", &[], vec!["n1", "n2"]).unwrap(), ["n1", "n2"]);
        assert_eq!(schedule("n1", &["n3".into(), "n1".into()], vec!["n1"]).unwrap(), ["n1", "n3"]);
    }

    /// Deletes a Lease from a test API server that does not respond to the first `unanswered` requests.
    fn delete_at(unanswered: usize, wait: bool) -> anyhow::Result<bool> {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let kubeconfig = dir.path().join("kubeconfig");
        let cluster = format!("{{name: c, cluster: {{server: \"http://{}\"}}}}", server.local_addr().unwrap());
        let context = "{name: c, context: {cluster: c, user: c}}";
        let text =
            format!("{{current-context: c, clusters: [{cluster}], contexts: [{context}], users: [{{name: c}}]}}");
        fs::write(&kubeconfig, text).unwrap();
        std::thread::spawn(move || {
            let mut held = Vec::new();
            for mut call in server.incoming().flatten() {
                if held.len() < unanswered {
                    held.push(call);
                    continue;
                }
                let _ = call.read(&mut [0; 4_096]);
                let _ = call.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}");
            }
        });
        Cleanup { kubeconfig: Some(kubeconfig), wait, ..Cleanup::default() }.delete_lease("n1")
    }

    #[test]
    fn lease_deletion_is_retried_after_timeout_if_wait_flag_is_set() {
        assert!(delete_at(1, true).unwrap());
    }

    #[test]
    fn lease_deletion_times_out_without_wait_flag() {
        let error = delete_at(usize::MAX, false).unwrap_err().to_string();
        assert!(error.contains("timed out"), "{error}");
    }
}
