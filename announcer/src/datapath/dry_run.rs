//! Runs frames through a private copy of the datapath with `BPF_PROG_TEST_RUN`. The copy shares the configuration maps
//! but has its own flows, counters and events, so a dry run has no side effects and sends no packets.

use std::collections::{BTreeMap, btree_map::Entry};

use announcer_ebpf::abi::{
    AffinityEntry, FlowEntry, FlowKey, FlowTableKey, FragmentEntry, FragmentKey, HalfOpenFlow, LINK_XDP, LinkEntry,
    Outcome, map, program,
};
use aya::{
    Ebpf, Pod,
    maps::{Array, HashMap, Map, MapError, PerCpuArray},
    programs::{Program, ProgramError, TestRun, TestRunOptions},
};
use serde::{Deserialize, Serialize};

use super::{Error, Pins, load::load_copy, pinned_id};

/// Performs dry runs: passes test frames through a private copy of this node's datapath, without affecting real
/// traffic.
#[derive(Debug, Clone)]
pub struct DryRun {
    pins: Pins,
    /// The datapath's configuration for each interface, as (index in the BPF map, entry).
    links: Vec<(u32, LinkEntry)>,
}

/// A cache of the private datapath copies that were loaded for tracing synthetic packets. The copies are unloaded on
/// drop.
///
/// Loading a copy takes up to a second of CPU time, mostly in the BPF verifier, and temporarily uses 30 MiB of memory
/// for the kernel's BTF.
#[derive(Debug, Default)]
pub struct LoadedCopies {
    /// Identifies the set of configuration maps that the datapath copies share; see [`pinned_id`].
    maps_id: u32,
    by_slot: BTreeMap<u32, CopiedPrograms>,
}

/// The result of a dry run for one frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DryRunResult {
    /// The name of the [`Outcome`] (what the datapath did with the frame). It is a string because the agent that reads
    /// it may be a different version.
    pub outcome: String,
    /// The frame after processing.
    pub frame: Vec<u8>,
}

impl DryRun {
    pub(super) fn new(pins: Pins, links: Vec<(u32, LinkEntry)>) -> Self {
        Self { pins, links }
    }

    /// Runs each frame through a private copy of the datapath, as if the frame had arrived on the interface whose MAC
    /// address is the frame's destination.
    ///
    /// The copy is reused from `copies` if possible; otherwise, it is loaded and added to `copies`. Earlier runs do not
    /// affect the result.
    ///
    /// # Errors
    /// Fails if the datapath is not pinned or the kernel rejects a program.
    pub fn run(&self, copies: &mut LoadedCopies, frames: &[Vec<u8>]) -> Result<Vec<DryRunResult>, Error> {
        let maps_id = pinned_id(&self.pins)?;
        if copies.maps_id != maps_id {
            *copies = LoadedCopies { maps_id, by_slot: BTreeMap::new() };
        }
        copies.by_slot.values_mut().try_for_each(CopiedPrograms::reset)?;
        let mut results = Vec::new();
        for frame in frames {
            let Some((slot, link)) = self.links.iter().find(|(_, link)| frame.starts_with(&link.mac)) else {
                results.push(DryRunResult { outcome: Outcome::NotOurs.name().to_owned(), frame: frame.clone() });
                continue;
            };
            let programs = match copies.by_slot.entry(*slot) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(CopiedPrograms::new(&self.pins, *slot)?),
            };
            results.push(programs.run(link, frame)?);
        }
        Ok(results)
    }
}

/// A private copy of one interface's BPF programs, used for dry runs. Dropping the value unloads the BPF programs.
#[derive(Debug)]
struct CopiedPrograms {
    object: Ebpf,
    /// The last values read from the copied datapath's packet counters, indexed by packet outcome.
    counted: Vec<u64>,
}

impl CopiedPrograms {
    fn new(pins: &Pins, slot: u32) -> Result<Self, Error> {
        Ok(Self { object: load_copy(pins, slot)?, counted: vec![0; Outcome::ALL.len()] })
    }

    /// Clears the flows and other state that earlier test frames created in this datapath copy's private maps.
    fn reset(&mut self) -> Result<(), Error> {
        let mut reset = |name, clear: fn(&mut Map) -> Result<(), MapError>| {
            clear(self.object.map_mut(name).ok_or(Error::NoObject)?).map_err(|error| Error::of_map(name, error))
        };
        reset(map::FLOWS, clear_hash_map::<FlowTableKey, FlowEntry>)?;
        reset(map::AFFINITY, clear_hash_map::<FlowKey, AffinityEntry>)?;
        reset(map::FRAGMENTS, clear_hash_map::<FragmentKey, FragmentEntry>)?;
        reset(map::HALF_OPEN, clear_array::<HalfOpenFlow>)?;
        reset(map::SHARED_PORTS, clear_array::<u32>)?;
        reset(map::REJECT_BUDGET, |map| {
            let mut budget: PerCpuArray<_, u64> = map.try_into()?;
            let unused = vec![0; budget.get(&0, 0)?.len()];
            budget.set(0, unused.try_into()?, 0)
        })
    }

    fn run(&mut self, link: &LinkEntry, frame: &[u8]) -> Result<DryRunResult, Error> {
        let programs: &[_] =
            if link.flags & LINK_XDP != 0 { &[program::XDP, program::INGRESS] } else { &[program::INGRESS] };
        let (mut outcome, mut frame) = (Outcome::NotOurs, frame.to_vec());
        for name in programs {
            frame = self.run_program(name, &frame)?;
            outcome = self.new_outcome()?;
            if outcome != Outcome::LeftToTc {
                break;
            }
        }
        Ok(DryRunResult { outcome: outcome.name().to_owned(), frame })
    }

    /// Runs a frame through the named BPF program with `BPF_PROG_TEST_RUN`, and returns the resulting frame.
    fn run_program(&mut self, name: &str, frame: &[u8]) -> Result<Vec<u8>, Error> {
        /// Extra space in the output buffer, in bytes, for a frame that grows. It exceeds any tunnel overhead.
        const ROOM: usize = 256;
        let mut out = vec![0; frame.len() + ROOM];
        let options = TestRunOptions { data_in: Some(frame), data_out: Some(&mut out), ..TestRunOptions::new() };
        let program = self.object.program_mut(name).ok_or(Error::NoObject)?;
        let run = || match program {
            Program::Xdp(program) => {
                if program.fd().is_err() {
                    program.load()?;
                }
                program.test_run(options)
            }
            Program::SchedClassifier(program) => {
                if program.fd().is_err() {
                    program.load()?;
                }
                program.test_run(options)
            }
            _ => Err(ProgramError::UnexpectedProgramType),
        };
        let len = run()
            .map_err(|error| Error::of_bpf(format!("running a synthetic packet through {name}"), error))?
            .data_size_out;
        out.truncate(len as usize);
        Ok(out)
    }

    /// Determines what the datapath did with the last frame, by finding the outcome counter that has increased since
    /// the previous call.
    fn new_outcome(&mut self) -> Result<Outcome, Error> {
        let named = |error| Error::of_map(map::OUTCOMES, error);
        let counters = self.object.map(map::OUTCOMES).ok_or(Error::NoObject)?;
        let counters: PerCpuArray<_, u64> = PerCpuArray::try_from(counters).map_err(named)?;
        let mut new = Outcome::NotOurs;
        for (outcome, before) in Outcome::ALL.iter().zip(&mut self.counted) {
            let count = counters.get(&(*outcome as u32), 0).map_err(named)?.iter().sum();
            if std::mem::replace(before, count) != count {
                new = *outcome;
            }
        }
        Ok(new)
    }
}

fn clear_hash_map<K: Pod, V: Pod>(map: &mut Map) -> Result<(), MapError> {
    let mut map: HashMap<_, K, V> = map.try_into()?;
    let keys: Vec<K> = map.keys().collect::<Result<_, _>>()?;
    keys.iter().try_for_each(|key| map.remove(key))
}

fn clear_array<V: Pod + Default>(map: &mut Map) -> Result<(), MapError> {
    let mut array: Array<_, V> = map.try_into()?;
    (0..array.len()).try_for_each(|index| array.set(index, V::default(), 0))
}
