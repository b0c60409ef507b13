//! Kernel NAT rules. They exempt replies to a VIP's clients from masquerading by other software, such as the CNI, and
//! translate VIPs for packets that bypass the datapath (`services`). The same thread maintains the filter for BGP
//! routes (`aggregates`), and scans other software's rules for VIPs (`foreign_rules`).
//!
//! The kernel decides whether to masquerade a flow at its first packet. For a VIP that is the client's packet, which is
//! not masqueraded. But conntrack expires an idle UDP flow after 30 to 120 s. The pod's next packet then starts a new
//! flow, the CNI's rules rewrite its source to the node's IP, and the client does not recognize it as a reply from the
//! VIP. To prevent this, an nftables chain that runs just before the others SNATs such replies to their existing
//! source, so that no later chain changes it (`rules`). Flows that a pod initiates are masqueraded as usual.
//!
//! No rule reads or writes the packet mark, which other software overwrites or compares as a whole. A NAT chain enables
//! conntrack for the whole node, so announcer's chain exists only while another one does.

mod aggregates;
mod conntrack;
mod error;
mod expression;
mod foreign_rules;
mod netlink;
mod nftables;
mod reconcile;
mod rules;
mod services;
mod sets;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError, mpsc},
    thread,
};

use self::{foreign_rules::RuleScanner, reconcile::Reconciler};
use announcer_core::{
    bgp::AggregateFilter,
    forwarding::{Frontend, bypassed_rules::FilteredDestinations, node_services::NodeService},
    state::Protocol,
};

pub use self::error::Error;

/// Names of announcer's nftables tables, all of family inet.
pub const TABLES: [&str; 3] = [rules::TABLE, services::TABLE, aggregates::TABLE];

/// Removes one of [`TABLES`]. Returns whether it existed; false on a kernel without nf_tables.
///
/// # Errors
/// Fails if the kernel rejects the request.
pub fn remove(table: &str) -> io::Result<bool> {
    nftables::remove(table)
}

/// The local endpoints and Services from which the nftables NAT rules are built.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServedHere {
    /// Address, port and protocol of each local endpoint. Only packets from these sources are exempt from masquerading.
    pub endpoints: BTreeSet<(SocketAddr, Protocol)>,
    /// Indexes of the interfaces on which client traffic arrives. The datapath translates their packets.
    pub uplinks: BTreeSet<u32>,
    /// VIPs to translate for locally generated and routed packets.
    pub services: BTreeMap<Frontend, NodeService>,
    /// The filter for aggregate routes. `None` leaves the installed filter unchanged.
    pub aggregates: Option<AggregateFilter>,
}

/// Handle to the thread that maintains the nftables tables. The tables stay in place after the thread exits.
#[derive(Debug)]
pub struct NatRules {
    /// Channel for updates to the thread. Dropping it stops the thread.
    updates: mpsc::Sender<ServedHere>,
    last_sent: ServedHere,
    results: Arc<Mutex<Results>>,
}

/// What the thread reports to the event loop.
#[derive(Debug, Default)]
struct Results {
    errors: BTreeSet<String>,
    filtered: FilteredDestinations,
}

impl NatRules {
    /// Starts the NAT rules thread in the caller's network namespace.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start() -> io::Result<Self> {
        let (updates, receiver) = mpsc::channel();
        let results = Arc::<Mutex<Results>>::default();
        let thread_results = Arc::clone(&results);
        thread::Builder::new().name("masquerade".to_owned()).spawn(move || run(&receiver, &thread_results))?;
        Ok(Self { updates, last_sent: ServedHere::default(), results })
    }

    /// Replaces the endpoints and Services from which the nftables NAT rules are built.
    pub fn set(&mut self, served: ServedHere) {
        if self.last_sent != served {
            self.last_sent.clone_from(&served);
            // Cannot fail: the thread exits only with the process, because a panic in any thread terminates the
            // process.
            let _ = self.updates.send(served);
        }
    }

    /// Returns the error messages from the most recent attempt to update the NAT rules.
    #[must_use]
    pub fn errors(&self) -> BTreeSet<String> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner).errors.clone()
    }

    /// Returns the destination IPs that other software's firewall rules matched at the most recent scan.
    #[must_use]
    pub fn filtered_destinations(&self) -> FilteredDestinations {
        self.results.lock().unwrap_or_else(PoisonError::into_inner).filtered.clone()
    }
}

fn run(updates: &mpsc::Receiver<ServedHere>, results: &Mutex<Results>) {
    // Before the first update, leave the tables of the previous agent in place.
    let Ok(mut served) = updates.recv() else { return };
    let mut reconciler = Reconciler::default();
    let mut scanner = RuleScanner::default();
    loop {
        served = updates.try_iter().last().unwrap_or(served);
        let new_errors: BTreeSet<String> = reconciler.reconcile(&served).iter().map(ToString::to_string).collect();
        let timeout = if new_errors.is_empty() { reconcile::CHECK_INTERVAL } else { reconcile::RETRY_DELAY };
        results.lock().unwrap_or_else(PoisonError::into_inner).errors = new_errors;
        if let Some(filtered) = scanner.poll() {
            results.lock().unwrap_or_else(PoisonError::into_inner).filtered = filtered;
        }
        match updates.recv_timeout(timeout) {
            Ok(update) => served = update,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        }
    }
}
