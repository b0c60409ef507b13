//! Attaches the datapath to a VM's NIC.

use std::{path::Path, time::Duration};

use announcer::datapath::{
    attach::ModeSetting,
    sync::{Datapath, Settings},
    {self},
};
use announcer_core::state::AttachMode;
use announcer_ebpf::abi::{Addr, FlowEntry, FlowTableKey, LAYOUT_VERSION, SourceEntry, map, program};
use anyhow::{bail, ensure};
use aya::{
    maps::{HashMap, LpmTrie, Map, MapData, lpm_trie::Key},
    programs::{
        TcAttachType, loaded_programs,
        tc::{TcError, qdisc_detach_program},
    },
};

use super::{
    inside::release,
    links::{read, set_mtu, set_up},
};
use crate::support::{
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const INTERFACE: &str = "eth0";
const BPFFS: &str = "/sys/fs/bpf/announcer";
const RUN_DIR: &str = "/run/announcer";

/// The names of the datapath attachment tests, which the host instructs the VM to run.
pub(super) const NAMES: [&str; 3] = [
    "virtio-net can use native XDP, with jumbo frames if supported",
    "agent restart replaces BPF programs and cleanup detaches them",
    "migration to new BPF map layout preserves map entries and BPF links",
];

pub(super) fn cases() -> Vec<Case> {
    let bodies: [fn(&mut Scope) -> anyhow::Result<()>; 3] = [by_mtu, replaced, taken_over];
    NAMES.into_iter().zip(bodies).map(|(name, body)| Case::new(Suite::Vm, name, body)).collect()
}

/// Opens the datapath with `--attach-mode native`, which attaches programs to both XDP and tc.
pub(super) fn open() -> anyhow::Result<Datapath> {
    let settings = Settings { bpffs: BPFFS.into(), run_dir: RUN_DIR.into(), node_name: "n1".to_owned(), flows: 1_024 };
    Ok(Datapath::open(settings)?.with_mode(ModeSetting::Native))
}

pub(super) fn clean() -> anyhow::Result<()> {
    datapath::cleanup(Path::new(BPFFS), Path::new(RUN_DIR))?;
    Ok(())
}

fn by_mtu(scope: &mut Scope) -> anyhow::Result<()> {
    set_up(INTERFACE)?;
    let mut forwarder = open()?;
    // virtio_net supports multi-buffer XDP since Linux 6.3.
    let has_multi_buffer = !release().starts_with("6.1.");
    for (mtu, is_supported) in [(1_500, true), (9_000, has_multi_buffer), (1_500, true)] {
        set_mtu(INTERFACE, mtu)?;
        let mode = forwarder.attach(&read(INTERFACE)?);
        let expected = is_supported.then_some(&AttachMode::NativeFrags);
        ensure!(mode.as_ref().ok() == expected, "with an MTU of {mtu} the mode is {mode:?}");
        scope.note(format!("MTU {mtu}: {}", mode.map_or("rejected", AttachMode::name)));
        ensure!(read(INTERFACE)?.mtu == mtu, "the MTU changed from {mtu} to {}", read(INTERFACE)?.mtu);
        if !is_supported {
            // The datapath keeps its programs loaded while it is open.
            forwarder = open()?;
            wait_for("the driver releases the previous XDP program", Duration::from_secs(10), || {
                let mut loaded = loaded_programs();
                Ok(!loaded.any(|it| it.is_ok_and(|it| it.name() == program::XDP_FRAGS.as_bytes())))
            })?;
        }
    }
    clean()
}

fn replaced(_: &mut Scope) -> anyhow::Result<()> {
    set_up(INTERFACE)?;
    for _ in 0..3 {
        open()?.attach(&read(INTERFACE)?)?;
        ensure!(
            open()?.map_sync.attached().contains_key(INTERFACE),
            "the reopened datapath does not list the interface as attached"
        );
    }
    clean()?;
    for hook in [TcAttachType::Ingress, TcAttachType::Egress] {
        for name in ["announcer_ingress", "announcer_egress"] {
            match qdisc_detach_program(INTERFACE, hook, name) {
                Err(TcError::IoError(error)) if error.kind() == std::io::ErrorKind::NotFound => {}
                left => bail!("{name} was still attached at {hook:?}: {left:?}"),
            }
        }
    }
    Ok(())
}

/// Checks that the datapath's attachment and map entries are migrated from one BPF map layout to another.
///
/// The two layouts differ only in their version number, but the migration needs the same kernel operations as a real
/// layout change.
fn taken_over(_: &mut Scope) -> anyhow::Result<()> {
    set_up(INTERFACE)?;
    open()?.attach(&read(INTERFACE)?)?;
    let (own, other) = (Path::new(BPFFS).join(format!("v{LAYOUT_VERSION}")), Path::new(BPFFS).join("v900"));
    let pinned = |name: &str| MapData::from_pin(own.join(name));
    let flow = FlowTableKey::of_port(Addr::v4(7), 80, 6);
    let entry = FlowEntry { vip_index: 3, ..FlowEntry::default() };
    let net = Key::new(120, Addr::v4(8));
    let mut flows: HashMap<_, FlowTableKey, FlowEntry> = Map::HashMap(pinned(map::FLOWS)?).try_into()?;
    flows.insert(flow, entry, 0)?;
    let mut sources: LpmTrie<_, Addr, SourceEntry> = Map::LpmTrie(pinned(map::SOURCES)?).try_into()?;
    sources.insert(&net, SourceEntry { kind: 2, node: 5 }, 0)?;
    std::fs::rename(&own, &other)?;

    ensure!(open()?.map_sync.attached().contains_key(INTERFACE), "the attachment was not migrated");
    ensure!(!other.exists(), "the old layout's pins were not removed");
    let flows: HashMap<_, FlowTableKey, FlowEntry> = Map::HashMap(pinned(map::FLOWS)?).try_into()?;
    ensure!(flows.get(&flow, 0)? == entry, "the flow entry changed");
    let sources: LpmTrie<_, Addr, SourceEntry> = Map::LpmTrie(pinned(map::SOURCES)?).try_into()?;
    ensure!(sources.get(&net, 0)?.node == 5, "the source entry changed");
    clean()
}
