//! Tests for the datapath's debug logging, which release builds do not include.

use std::sync::{Arc, Mutex};

use announcer::datapath::with_outcome_name;
use anyhow::{Context, Result, ensure};
use aya::EbpfLoader;
use aya_log::EbpfLogger;
use log::{Log, Metadata, Record};

use super::{
    super::{
        frames::Packet,
        rig::{Hook, LINK_GLOBAL, Rig},
        scene::{CLIENT, LINK, NODE_MACS, OWN, STRANGER, V6, VIP, one, served_by},
    },
    FROM, TO,
};
use crate::support::ebpf_object;

/// A logger that collects lines in memory.
#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<String>>>);

impl Log for Lines {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        if let Ok(mut lines) = self.0.lock() {
            lines.push(with_outcome_name(&record.args().to_string()));
        }
    }

    fn flush(&self) {}
}

/// Checks that a debug build of the datapath logs one line for each frame to a VIP, logs nothing for other frames, and
/// forwards frames unchanged.
pub fn debug_build_logs_each_vip_frame() -> Result<()> {
    let object = ebpf_object::with_feature("log")?;
    let mut loader = EbpfLoader::new();
    loader.override_global(LINK_GLOBAL, &LINK, true);
    let mut rig = Rig::load_with(loader, &object)?;
    rig.set_up()?;
    rig.pods()?;
    rig.services(served_by(1, one(1)))?;
    let lines = Lines::default();
    let mut reader = EbpfLogger::init_with_logger(&mut rig.bpf, lines.clone())?;

    let syn = Packet::syn(FROM, TO);
    let ran = rig.run(Hook::Xdp, &syn.bytes())?;
    ensure!(ran.frame == syn.forwarded(OWN, NODE_MACS[1]).bytes(), "the debug build forwards the frame differently");
    rig.run(Hook::Xdp, &Packet::syn(FROM, (OWN, STRANGER, 22)).bytes())?;
    rig.run(Hook::Xdp, &Packet::syn(FROM, (OWN, VIP, 81)).bytes())?;
    rig.run(Hook::Xdp, &Packet::syn(V6.from(), (OWN, V6.stranger, 22)).bytes())?;
    rig.lan = &V6;
    rig.pods()?;
    rig.services(served_by(1, one(1)))?;
    rig.run(Hook::Xdp, &Packet::syn(V6.from(), V6.to()).bytes())?;
    reader.flush();

    let lines = lines.0.lock().ok().context("the reader panicked")?.clone();
    let expected = [
        format!("forwarded: {CLIENT} to {VIP}"),
        format!("rejected_reset: {VIP} to {CLIENT}"),
        format!("forwarded: {} to {}", V6.client, V6.vip),
    ];
    ensure!(lines == expected, "lines {lines:?}, expected {expected:?}");
    Ok(())
}

/// Checks that the BPF object embedded in the agent binary has no debug logging.
pub fn embedded_object_has_no_debug_logging() -> Result<()> {
    let rig = Rig::load(LINK)?;
    ensure!(rig.bpf.map("AYA_LOGS").is_none(), "the embedded BPF object was built with debug logging");
    Ok(())
}
