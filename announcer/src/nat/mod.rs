//! Rules for the kernel's NAT: replies to a VIP's clients are exempted from masquerading by other software, such as the CNI,
//! and VIPs are translated for packets that never meet the programs ([`services`]).
//!
//! The kernel decides once for each flow whether to masquerade its source: at the flow's first packet. For a client of
//! a VIP that is the client's packet, which nobody masquerades. But connection tracking forgets a UDP flow after 30 to
//! 120 s of silence. The pod's next packet then counts as a new flow, the CNI's rules give it the node's address, and
//! the client does not recognise it as a reply from the VIP. Therefore
//!
//! - a program on the host's side of the pods' links marks packets of flows that arrived through a VIP;
//! - an nftables chain that runs just before the others translates marked packets from local endpoints to their own
//!   source, so that no later chain changes it ([`rules`]).
//!
//! Flows that a pod begins itself have no mark and are masqueraded as usual. A NAT chain enables connection tracking
//! for the whole node, so announcer's chain exists only while another one does.
//!

mod error;
mod expression;
mod netlink;
mod nftables;
mod pod_links;
mod reconcile;
mod rules;
mod services;
mod sets;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError, mpsc},
    thread,
};

use self::reconcile::Reconciler;
use announcer_core::{
    forwarding::{Frontend, node_services::NodeService},
    state::Protocol,
};

pub use self::error::Error;
use crate::datapath::{Pins, Sizes};

/// Names of announcer's nftables tables, all of family inet.
pub const TABLES: [&str; 2] = [rules::TABLE, services::TABLE];

/// Removes one of [`TABLES`]. Returns whether it existed; false on a kernel without nf_tables.
///
/// # Errors
/// The kernel refuses the request.
pub fn remove(table: &str) -> io::Result<bool> {
    nftables::remove(table)
}

/// Settings of the thread.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Where the datapath's maps are pinned. They must exist.
    pub pins: Pins,
    pub sizes: Sizes,
    /// The bit of the packet mark that announcer uses.
    pub mark: u32,
}

/// What the rules depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServedHere {
    /// Addresses of endpoints on this node. Their replies must not be masqueraded.
    pub endpoints: BTreeSet<IpAddr>,
    /// The same endpoints with their ports and protocols. The rule for replies matches no other source.
    pub endpoint_ports: BTreeSet<(SocketAddr, Protocol)>,
    /// Interfaces through which clients' packets arrive: never a pod's.
    pub uplinks: BTreeSet<u32>,
    /// VIPs to translate for packets of this node, and for those that pass through it.
    pub services: BTreeMap<Frontend, NodeService>,
}

/// The thread that maintains the tables and the programs. They stay when it ends.
#[derive(Debug)]
pub struct NatRules {
    /// The thread ends when this is dropped.
    updates: mpsc::Sender<ServedHere>,
    last_sent: ServedHere,
    errors: Arc<Mutex<BTreeSet<String>>>,
}

impl NatRules {
    /// Starts the thread, in the caller's network namespace.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(settings: Settings) -> io::Result<Self> {
        let (updates, receiver) = mpsc::channel();
        let errors = Arc::new(Mutex::new(BTreeSet::new()));
        let thread_errors = Arc::clone(&errors);
        thread::Builder::new()
            .name("masquerade".to_owned())
            .spawn(move || run(&settings, &receiver, &thread_errors))?;
        Ok(Self { updates, last_sent: ServedHere::default(), errors })
    }

    /// Replaces what the rules depend on.
    pub fn set(&mut self, served: ServedHere) {
        if self.last_sent != served {
            self.last_sent.clone_from(&served);
            // This cannot fail: the thread ends only with the process, as a panic in any thread ends that.
            let _ = self.updates.send(served);
        }
    }

    /// Current errors, with their consequences.
    #[must_use]
    pub fn errors(&self) -> BTreeSet<String> {
        self.errors.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn run(settings: &Settings, updates: &mpsc::Receiver<ServedHere>, errors: &Mutex<BTreeSet<String>>) {
    // Before the first update, the chain and the programs of an earlier run stay as they are.
    let Ok(mut served) = updates.recv() else { return };
    let mut reconciler = Reconciler::new(settings.clone());
    loop {
        served = updates.try_iter().last().unwrap_or(served);
        let new_errors: BTreeSet<String> = reconciler.reconcile(&served).iter().map(ToString::to_string).collect();
        let timeout = if new_errors.is_empty() { reconcile::CHECK_INTERVAL } else { reconcile::RETRY_DELAY };
        *errors.lock().unwrap_or_else(PoisonError::into_inner) = new_errors;
        match updates.recv_timeout(timeout) {
            Ok(update) => served = update,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        }
    }
}
