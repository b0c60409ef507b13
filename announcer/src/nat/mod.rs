//! Kernel NAT rules. They exempt replies to a VIP's clients from masquerading by other software, such as the CNI, and
//! translate VIPs for packets that bypass the datapath (`services`). The same thread maintains the filter for BGP
//! routes (`aggregates`), and scans other software's rules for VIPs (`foreign_rules`).
//!
//! The kernel decides whether to masquerade a flow at its first packet. For a VIP that is the client's packet, which is
//! not masqueraded. But conntrack expires an idle UDP flow after 30 to 120 s. The pod's next packet then starts a new
//! flow, the CNI's rules rewrite its source to the node's IP, and the client does not recognize it as a reply from the
//! VIP. To prevent this, an nftables chain that runs just before the others SNATs such replies to their existing
//! source, so that no later chain changes it (`rules`). Flows that a pod initiates are masqueraded as usual,
//! unless the pod has egress (`whole_ip`).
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
mod source_ranges;
mod statement;
mod whole_ip;

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex, PoisonError, mpsc},
    thread,
};

use self::{foreign_rules::RuleScanner, reconcile::Reconciler, rules::Installed};
use announcer_core::health::bypassed_rules::FilteredDestinations;
use announcer_node::driver::NatPlan;

pub use self::error::Error;

/// Names of announcer's nftables tables, all of family inet.
pub const TABLES: [&str; 3] = [rules::TABLE, services::TABLE, aggregates::TABLE];

/// Removes one of [`TABLES`]. Returns whether it existed; false on a kernel without nf_tables.
///
/// # Errors
/// Fails if the kernel rejects the request.
pub fn remove(table: &str) -> io::Result<bool> {
    let has_exemptions =
        table == rules::TABLE && nftables::exists(table)? && nftables::installed()? == Some(Installed::WithWholeIp);
    let existed = nftables::remove(table)?;
    if has_exemptions {
        // conntrack would keep the exemptions of open flows, which would then leave with their pod's IP.
        conntrack::delete_exempt_flows(|_| true)?;
    }
    Ok(existed)
}

/// Handle to the thread that maintains the nftables tables. The tables stay in place after the thread exits.
#[derive(Debug)]
pub struct NatRules {
    /// Notifies the thread that `latest` has changed. Dropping it stops the thread.
    changed: mpsc::SyncSender<()>,
    /// The thread's input. It is replaced rather than queued, so that updates do not pile up while the thread is busy.
    latest: Arc<Mutex<Arc<NatPlan>>>,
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
        let (changed, receiver) = mpsc::sync_channel(1);
        let (latest, results) = (Arc::default(), Arc::default());
        let (thread_latest, thread_results) = (Arc::clone(&latest), Arc::clone(&results));
        thread::Builder::new()
            .name("masquerade".to_owned())
            .spawn(move || run(&receiver, &thread_latest, &thread_results))?;
        Ok(Self { changed, latest, results })
    }

    /// Replaces the endpoints and Services from which the nftables NAT rules are built.
    pub fn set(&mut self, served: NatPlan) {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if **latest != served {
            *latest = Arc::new(served);
            // If the channel is full, the thread has yet to read `latest`. The thread exits only with the process.
            let _ = self.changed.try_send(());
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

fn run(changed: &mpsc::Receiver<()>, latest: &Mutex<Arc<NatPlan>>, results: &Mutex<Results>) {
    // Before the first update, leave the tables of the previous agent in place.
    if changed.recv().is_err() {
        return;
    }
    let mut reconciler = Reconciler::default();
    let mut scanner = RuleScanner::default();
    loop {
        let served = Arc::clone(&latest.lock().unwrap_or_else(PoisonError::into_inner));
        let new_errors: BTreeSet<String> = reconciler.reconcile(&served).iter().map(ToString::to_string).collect();
        let timeout = if new_errors.is_empty() { reconcile::CHECK_INTERVAL } else { reconcile::RETRY_DELAY };
        results.lock().unwrap_or_else(PoisonError::into_inner).errors = new_errors;
        if let Some(filtered) = scanner.poll() {
            results.lock().unwrap_or_else(PoisonError::into_inner).filtered = filtered;
        }
        if changed.recv_timeout(timeout) == Err(mpsc::RecvTimeoutError::Disconnected) {
            return;
        }
    }
}
