//! Loads each interface's BPF programs in a background thread, and keeps them for the life of the process.
//!
//! The verifier takes seconds, which would delay a failover if the event loop waited for it. Attaching a loaded program
//! takes milliseconds, so reattaching, or changing the hook, loads nothing.

use std::{
    collections::BTreeMap,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use announcer_core::state::AttachMode;
use announcer_ebpf::abi::program;
use aya::{
    Ebpf,
    programs::{SchedClassifier, Xdp},
};
use tracing::info;

use crate::datapath::{Error, Pins, Sizes, load::load, load_tail_calls, packet_log};

/// Delay before a failed load is repeated. The cause can be temporary, such as a lack of memory.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The slot that the first interface gets in new maps.
const FIRST_SLOT: u32 = 0;

/// The loaded programs for one interface slot.
#[derive(Debug)]
pub struct Programs {
    object: Ebpf,
    /// The mode of the XDP program and the result of loading it, or `None` if only the tc programs were requested.
    xdp: Option<(AttachMode, Result<(), Arc<Error>>)>,
}

impl Programs {
    /// Loads the tc programs for the interface `link` in `slot`, and the XDP program for the mode `xdp`, if any. Blocks
    /// until the verifier has finished.
    ///
    /// # Errors
    /// Fails if the kernel rejects a tc program. [`Self::xdp`] reports a rejected XDP program, because tc works without
    /// it.
    pub(super) fn load(
        pins: &Pins,
        sizes: Sizes,
        slot: u32,
        link: &str,
        xdp: Option<AttachMode>,
    ) -> Result<Self, Error> {
        Self::load_tc(pins, sizes, slot)?.complete(link, xdp)
    }

    /// Loads the tc programs for `slot`, which do not depend on the interface.
    fn load_tc(pins: &Pins, sizes: Sizes, slot: u32) -> Result<Self, Error> {
        let started = Instant::now();
        let mut programs = Self { object: load(pins, sizes, &[("LINK", slot)])?, xdp: None };
        load_tail_calls(&mut programs.object)?;
        for name in [program::INGRESS, program::EGRESS, program::L3_EGRESS] {
            programs.tc(name)?.load().map_err(|error| Error::of_load(format!("loading program {name}"), error))?;
        }
        info!(slot, seconds = format!("{:.2}", started.elapsed().as_secs_f32()), "loaded the BPF programs");
        Ok(programs)
    }

    /// Assigns the tc programs to the interface `link`, and loads the XDP program for the mode `xdp`, if any.
    fn complete(mut self, link: &str, xdp: Option<AttachMode>) -> Result<Self, Error> {
        packet_log::follow(&mut self.object, link);
        if let Some(mode) = xdp {
            let loaded = self.xdp(mode)?.load();
            self.xdp = Some((mode, loaded.map_err(|error| Error::of_bpf("loading the XDP program", error).into())));
        }
        Ok(self)
    }

    /// Returns the tc program with this name.
    pub(super) fn tc(&mut self, name: &str) -> Result<&mut SchedClassifier, Error> {
        self.object.program_mut(name).and_then(|program| program.try_into().ok()).ok_or(Error::NoObject)
    }

    /// Returns the XDP program for `mode`. Fails if the kernel has rejected it.
    pub(super) fn xdp(&mut self, mode: AttachMode) -> Result<&mut Xdp, Error> {
        if let Some((_, Err(error))) = &self.xdp {
            return Err(Error::Load(Arc::clone(error)));
        }
        let name = if mode == AttachMode::NativeFrags { program::XDP_FRAGS } else { program::XDP };
        self.object.program_mut(name).and_then(|program| program.try_into().ok()).ok_or(Error::NoObject)
    }

    fn includes(&self, xdp: Option<AttachMode>) -> bool {
        xdp.is_none() || xdp == self.xdp.as_ref().map(|(mode, _)| *mode)
    }
}

/// The BPF programs of all interface slots. Only one load runs at a time, because each needs about 30 MiB.
#[derive(Debug)]
pub(in crate::datapath) struct Loader {
    pins: Pins,
    sizes: Sizes,
    loaded: BTreeMap<u32, Programs>,
    /// The tc programs for [`FIRST_SLOT`], from [`Self::preload`] until the first request.
    preloaded: Option<Programs>,
    /// The slot whose programs are being loaded, and the thread that loads them.
    running: Option<(u32, JoinHandle<Result<Programs, Error>>)>,
    /// The time and the error of the last failed load.
    failure: Option<(Instant, Arc<Error>)>,
}

impl Loader {
    /// Creates a loader. `loaded` has the BPF programs that a layout upgrade has already loaded, by slot.
    pub(in crate::datapath) fn new(pins: Pins, sizes: Sizes, loaded: BTreeMap<u32, Programs>) -> Self {
        Self { pins, sizes, loaded, preloaded: None, running: None, failure: None }
    }

    /// Loads the tc programs for the first interface in advance. Blocks until the verifier has finished.
    ///
    /// # Errors
    /// Fails if the kernel rejects a program. After a temporary failure, [`Self::request`] tries again.
    pub(in crate::datapath) fn preload(&mut self) -> Result<(), Error> {
        match Programs::load_tc(&self.pins, self.sizes, FIRST_SLOT) {
            Ok(programs) => self.preloaded = Some(programs),
            Err(error) if error.is_permanent() => return Err(error),
            Err(_) => {}
        }
        Ok(())
    }

    /// Returns the BPF programs for the interface `link` in `slot`, including the XDP program for the mode `xdp`, if any.
    /// Returns `None` if they are not loaded yet; call this again after [`Self::finish`].
    ///
    /// # Errors
    /// Fails if the BPF programs are not loaded and a load has failed within [`RETRY_DELAY`].
    pub(in crate::datapath) fn request(
        &mut self,
        slot: u32,
        link: &str,
        xdp: Option<AttachMode>,
    ) -> Result<Option<&mut Programs>, Error> {
        if self.loaded.get(&slot).is_some_and(|programs| programs.includes(xdp)) {
            return Ok(self.get(slot));
        }
        if let Some((at, error)) = &self.failure
            && at.elapsed() < RETRY_DELAY
        {
            return Err(Error::Load(Arc::clone(error)));
        }
        if self.running.is_none() {
            let (pins, sizes, link) = (self.pins.clone(), self.sizes, link.to_owned());
            let thread = thread::Builder::new().name("bpf-loader".to_owned());
            let preloaded = self.preloaded.take().filter(|_| slot == FIRST_SLOT);
            let thread = thread.spawn(move || match preloaded {
                Some(programs) => programs.complete(&link, xdp),
                None => Programs::load(&pins, sizes, slot, &link, xdp),
            });
            self.running = Some((slot, thread.map_err(Error::LoaderThread)?));
        }
        Ok(None)
    }

    /// Returns the BPF programs for `slot` if they are loaded.
    pub(in crate::datapath) fn get(&mut self, slot: u32) -> Option<&mut Programs> {
        self.loaded.get_mut(&slot)
    }

    /// Whether a load has started, and [`Self::finish`] has not stored its result yet.
    pub(in crate::datapath) fn is_loading(&self) -> bool {
        self.running.is_some()
    }

    /// Stores the result of the running load if it has finished, and returns whether it has.
    pub(in crate::datapath) fn try_finish(&mut self) -> bool {
        let is_finished = self.running.as_ref().is_some_and(|(_, thread)| thread.is_finished());
        if is_finished {
            self.finish();
        }
        is_finished
    }

    /// Waits for the running load, if any, and stores its result.
    pub(in crate::datapath) fn finish(&mut self) {
        let Some((slot, thread)) = self.running.take() else { return };
        match thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Ok(programs) => drop(self.loaded.insert(slot, programs)),
            Err(error) => self.failure = Some((Instant::now(), Arc::new(error))),
        }
    }
}
