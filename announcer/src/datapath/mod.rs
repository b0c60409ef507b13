//! Loads, attaches, pins and adopts the eBPF programs, and gives typed access to their maps.
//!
//! This module must not depend on Kubernetes, Services or the leader election.

pub mod attach;
mod bpffs;
mod capture;
mod cleanup;
mod clock;
mod device;
mod dry_run;
mod error;
mod hash_index;
mod kernel;
mod load;
mod maps;
mod mmap;
mod packet_log;
mod retain;
mod sizes;
pub mod sync;
mod sys;
mod tables;
mod upgrade;

/// Name of the index journal: a file in the run directory that records which interface, node or Maglev table each index
/// in the BPF maps refers to.
pub const INDEX_JOURNAL: &str = "ledger.jsonl";

pub use bpffs::{Pins, is_absent};
pub use capture::{Captured, CapturedPackets};
pub use cleanup::{Cleaned, cleanup, links_to_interrupt};
pub use clock::{monotonic, ticks, ticks_at};
pub use device::{has_rx_vlan_offload, interface_name, is_bridge};
pub use dry_run::{DryRun, DryRunResult, LoadedCopies};
pub use error::Error;
pub use kernel::has_kernel_version;
pub use load::{OBJECT, load_tail_calls};
pub use maps::{Maps, pinned_id};
pub use packet_log::with_outcome_name;
pub use sizes::Sizes;
pub use upgrade::{LayoutUpgrade, upgrade_layout};
