//! Attaches a no-op XDP program to the bridge's ports. A veth receives XDP_TX frames only if it has a native XDP
//! program.

use std::fs;

use announcer::datapath::OBJECT;
use announcer_ebpf::abi::program;
use anyhow::{Context, bail};
use aya::{
    EbpfLoader,
    programs::{Xdp, XdpMode, links::FdLink},
};

use super::{Namespace, RunId};

/// Attaches the XDP program `announcer_pass` to `ports` in native mode. The BPF links are pinned, so that the program
/// stays attached if the lab is kept after this process exits.
pub(super) fn attach(run: RunId, namespace: &Namespace, ports: &[String]) -> anyhow::Result<()> {
    if OBJECT.is_empty() {
        bail!("built without eBPF programs: run `cargo xtask setup`, then build again");
    }
    let pins = run.bpffs().join("lan");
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
