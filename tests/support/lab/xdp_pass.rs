//! Makes the lab's veth pairs behave like cables, for cases that force native XDP. All other cases use plain ones.

use std::fs;

use announcer::datapath::OBJECT;
use announcer_ebpf::abi::program;
use anyhow::{Context, bail};
use aya::{
    EbpfLoader,
    programs::{Xdp, XdpMode, links::FdLink},
};

use super::{Lab, Namespace, RunId};

/// Name of the directory with the pinned links of the pass program.
const PINS: &str = "lan";

impl Lab {
    /// Prepares the LAN for nodes with native XDP, including the switch ports that are added later.
    ///
    /// A veth receives `XDP_TX` frames only if it has a native XDP program, so the switch ports get one. XDP leaves
    /// packets with partial checksums to tc, so the clients send complete ones, as a physical NIC does.
    pub fn prepare_for_xdp(&self) -> anyhow::Result<()> {
        for client in &self.clients {
            client.text("ethtool -K eth0 tx off")?;
        }
        let ports: Vec<String> = self.nodes.iter().map(|node| node.name.clone()).collect();
        attach(self.run, &self.lan, &ports)
    }

    /// Attaches the pass program to a new switch port, if [`Self::prepare_for_xdp`] has been called.
    pub(super) fn prepare_port(&self, port: &str) -> anyhow::Result<()> {
        if self.run.bpffs().join(PINS).exists() { attach(self.run, &self.lan, &[port.to_owned()]) } else { Ok(()) }
    }
}

/// Attaches the XDP program `announcer_pass` to `ports` in native mode. The BPF links are pinned, so that the program
/// stays attached if the lab is kept after this process exits.
fn attach(run: RunId, namespace: &Namespace, ports: &[String]) -> anyhow::Result<()> {
    if OBJECT.is_empty() {
        bail!("built without eBPF programs: run `cargo xtask setup`, then build again");
    }
    let pins = run.bpffs().join(PINS);
    fs::create_dir_all(&pins).with_context(|| format!("creating {}", pins.display()))?;
    namespace.run(|| {
        let mut loader = EbpfLoader::new();
        // Loading creates all of the object's maps. Keep them small, because the pass program uses none.
        for map in ["FLOWS", "HALF_OPEN", "REVERSE", "REVERSE_HALF", "SOURCES", "SERVICES", "VIPS", "SLOTS"] {
            loader.map_max_entries(map, 64);
        }
        let mut object = loader.load(OBJECT).context("loading the eBPF object")?;
        let pass: &mut Xdp =
            object.program_mut(program::PASS).context("the BPF object has no announcer_pass program")?.try_into()?;
        pass.load()?;
        for port in ports {
            let link = pass
                .attach(port, XdpMode::Driver)
                .with_context(|| format!("attaching the pass program to {port} in {}", namespace.name()))?;
            let link: FdLink = pass.take_link(link)?.try_into().context("the kernel did not return a BPF link")?;
            let pin = pins.join(port);
            // A deleted port leaves a stale pin behind.
            let _ = fs::remove_file(&pin);
            link.pin(pin)?;
        }
        Ok(())
    })
}
