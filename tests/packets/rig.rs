//! Loads the real BPF object and runs frames through it with `BPF_PROG_TEST_RUN`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use announcer::datapath::{Maps, load_tail_calls};
use announcer_ebpf::abi::{Addr, BloomFilter, Outcome, Runtime, ServiceKey, VipCounters, map, program};
use anyhow::{Context, Result, anyhow, bail, ensure};
use aya::maps::{Map, MapData, PerCpuArray};
use aya::programs::{Program, SchedClassifier, TestRun, TestRunOptions, Xdp};
use aya::{Ebpf, EbpfLoader, Pod};
use nix::sched::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;

use super::scene::{Lan, V4};

/// The program that receives a test packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// The XDP program `announcer_xdp`, which receives frames from the LAN.
    Xdp,
    /// `announcer_slow_path`: the XDP program without the fast path. Loaded by [`Rig::load_also`].
    SlowPath,
    /// `announcer_frags`: the XDP program for multi-buffer packets. Loaded by [`Rig::load_also`].
    Frags,
    /// The tc ingress program `announcer_ingress`, which receives frames from the LAN on an interface without XDP.
    Ingress,
    /// The tc egress program `announcer_egress`, which processes outgoing frames.
    Egress,
}

/// A program's verdict for a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The frame is passed up the stack (XDP_PASS), or on to the next program or the wire (TC_ACT_OK, TCX_NEXT).
    Pass,
    Drop,
    /// The frame is sent back out of the receiving interface (XDP_TX), or redirected (TC_ACT_REDIRECT).
    Tx,
}

impl Verdict {
    fn of(hook: Hook, value: u32) -> Result<Self> {
        match (hook, value as i32) {
            (Hook::Xdp | Hook::SlowPath | Hook::Frags, 1) | (Hook::Ingress | Hook::Egress, 2) => Ok(Self::Drop),
            (Hook::Xdp | Hook::SlowPath | Hook::Frags, 2) | (Hook::Ingress | Hook::Egress, 0 | -1) => Ok(Self::Pass),
            // XDP_TX; TC_ACT_REDIRECT.
            (Hook::Xdp | Hook::SlowPath | Hook::Frags, 3) | (Hook::Ingress | Hook::Egress, 7) => Ok(Self::Tx),
            (hook, other) => bail!("{hook:?} program returned unexpected verdict {other}"),
        }
    }
}

/// The result of running a frame through a program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ran {
    pub verdict: Verdict,
    pub frame: Vec<u8>,
}

/// A loaded BPF object with small private maps. Nothing is attached or pinned.
pub struct Rig {
    pub bpf: Ebpf,
    /// The agent's map writer, which the tests use to configure the datapath.
    pub maps: Maps,
    /// The addresses of the simulated LAN.
    pub lan: &'static Lan,
    /// The datapath's Bloom filters of VIPs, local endpoints and peer MAC addresses. Tests set their bits individually.
    pub filter: Box<BloomFilter>,
    pub(super) services: BTreeSet<ServiceKey>,
    pub(super) vips: BTreeSet<Addr>,
}

impl std::fmt::Debug for Rig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rig").finish_non_exhaustive()
    }
}

/// Keeps the calling thread on one CPU until it is dropped, for tests of the datapath's per-CPU state.
#[derive(Debug)]
pub struct PinnedCpu {
    previous: CpuSet,
}

impl PinnedCpu {
    const THIS_THREAD: Pid = Pid::from_raw(0);

    pub fn new() -> Result<Self> {
        let previous = sched_getaffinity(Self::THIS_THREAD)?;
        let mut current = CpuSet::new();
        current.set(sched_getcpu()?)?;
        sched_setaffinity(Self::THIS_THREAD, &current)?;
        Ok(Self { previous })
    }
}

impl Drop for PinnedCpu {
    fn drop(&mut self) {
        let _ = sched_setaffinity(Self::THIS_THREAD, &self.previous);
    }
}

/// Name of the BPF global that holds the interface slot: the interface's index in the datapath's per-interface tables.
pub const LINK_GLOBAL: &str = "LINK";
/// The source MAC with which the datapath marks frames that it has delivered untranslated. The agent uses a random one.
pub const DELIVERY_MARK: [u8; 6] = [0x02, 0xDE, 0x11, 0x7E, 0x4E, 0xD0];
static DELIVERY_MARK_WORD: u64 = announcer_ebpf::packet::ethernet::Mac::new(DELIVERY_MARK).word();

/// Default capacity of the flow tables.
const FLOWS: u32 = 8_192;

/// Returns the reason why this machine cannot load BPF programs, or `None` if it can.
pub fn unavailable() -> Option<String> {
    if announcer::datapath::OBJECT.is_empty() {
        return Some("the binary was built without the eBPF programs; run `cargo xtask setup` and rebuild".to_owned());
    }
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"))?;
    let effective = u64::from_str_radix(effective.trim(), 16).ok()?;
    // Bits of linux/capability.h: CAP_NET_ADMIN, CAP_SYS_ADMIN (which implies the other two), CAP_PERFMON, CAP_BPF.
    let has = |bit: u32| effective & (1 << bit) != 0;
    let enough = has(12) && (has(21) || (has(38) && has(39)));
    (!enough).then(|| "needs CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN: run as root".to_owned())
}

impl Rig {
    /// Loads the datapath for interface slot `link`, with flow tables of `FLOWS` entries.
    pub fn load(link: u32) -> Result<Self> {
        Self::load_sized(link, FLOWS)
    }

    /// Loads the datapath with flow tables of `flows` entries.
    pub fn load_sized(link: u32, flows: u32) -> Result<Self> {
        let mut loader = EbpfLoader::new();
        for name in [map::FLOWS, map::HALF_OPEN] {
            loader.map_max_entries(name, flows);
        }
        loader.map_max_entries(map::VIP_COUNTERS, 64);
        loader.override_global(LINK_GLOBAL, &link, true).override_global("DELIVERY_MARK", &DELIVERY_MARK_WORD, true);
        Self::load_with(loader, &super::verifier::object()?)
    }

    /// Loads `object` with `loader`, which must set [`LINK_GLOBAL`].
    pub fn load_with(mut loader: EbpfLoader<'_>, object: &[u8]) -> Result<Self> {
        let mut bpf = loader.load(object).context("parse the eBPF object and create its maps")?;
        let xdp: &mut Xdp = named(&mut bpf, program::XDP)?.try_into()?;
        xdp.load().context("load the XDP program")?;
        for name in [program::INGRESS, program::EGRESS] {
            let program: &mut SchedClassifier = named(&mut bpf, name)?.try_into()?;
            program.load().with_context(|| format!("load the program {name}"))?;
        }
        load_tail_calls(&mut bpf)?;
        let maps = Maps::from_object(&bpf)?;
        let (services, vips) = (BTreeSet::new(), BTreeSet::new());
        Ok(Self { bpf, maps, lan: &V4, filter: Box::default(), services, vips })
    }

    /// Loads the XDP program for `hook`, in addition to the BPF programs that are loaded by default.
    pub fn load_also(&mut self, hook: Hook) -> Result<()> {
        let program: &mut Xdp = named(&mut self.bpf, name(hook))?.try_into()?;
        program.load().with_context(|| format!("load {}", name(hook)))
    }

    /// Resets the rate limiter for reject replies (TCP RST and ICMP errors) on all CPUs.
    pub fn reset_reject_limit(&mut self) -> Result<()> {
        let mut sent: PerCpuArray<_, u64> = self.map(map::REJECT_BUDGET)?;
        let none = sent.get(&0, 0)?.iter().map(|_| 0).collect::<Vec<u64>>();
        Ok(sent.set(0, none.try_into()?, 0)?)
    }

    /// Runs one frame through a program and returns the verdict and the output frame.
    pub fn run(&self, hook: Hook, frame: &[u8]) -> Result<Ran> {
        self.run_repeatedly(hook, frame, 1)
    }

    /// Runs a program `repeat` times on one packet buffer, and returns the last result. Each run gets the output of the
    /// previous one, including the skb's metadata.
    pub fn run_repeatedly(&self, hook: Hook, frame: &[u8], repeat: u32) -> Result<Ran> {
        let mut out = vec![0; frame.len() + 256];
        let options =
            TestRunOptions { data_in: Some(frame), data_out: Some(&mut out), repeat, ..TestRunOptions::new() };
        let result = match (hook, self.bpf.program(name(hook))) {
            (Hook::Xdp | Hook::SlowPath | Hook::Frags, Some(Program::Xdp(xdp))) => xdp.test_run(options),
            (Hook::Ingress | Hook::Egress, Some(Program::SchedClassifier(tc))) => tc.test_run(options),
            _ => bail!("the object has no program {}", name(hook)),
        };
        let result = result.with_context(|| format!("test run of {} bytes", frame.len()))?;
        out.truncate(result.data_size_out as usize);
        Ok(Ran { verdict: Verdict::of(hook, result.return_value)?, frame: out })
    }

    /// Returns a handle to the named map.
    pub fn map<'a, M>(&'a mut self, name: &str) -> Result<M>
    where
        M: TryFrom<&'a mut Map>,
        M::Error: std::error::Error + Send + Sync + 'static,
    {
        let map = self.bpf.map_mut(name).ok_or_else(|| anyhow!("the object has no map {name}"))?;
        M::try_from(map).with_context(|| format!("map {name}"))
    }

    fn per_cpu<V: Pod>(&self, name: &str) -> Result<PerCpuArray<&MapData, V>> {
        let map = self.bpf.map(name).ok_or_else(|| anyhow!("the object has no map {name}"))?;
        PerCpuArray::try_from(map).with_context(|| format!("map {name}"))
    }

    /// Returns the counter of one datapath outcome, summed over all CPUs.
    pub fn outcome(&self, outcome: Outcome) -> Result<u64> {
        Ok(self.per_cpu::<u64>(map::OUTCOMES)?.get(&(outcome as u32), 0)?.iter().sum())
    }

    /// Returns all non-zero outcome counters, summed over all CPUs.
    pub fn outcomes(&self) -> Result<BTreeMap<Outcome, u64>> {
        let counters = self.per_cpu::<u64>(map::OUTCOMES)?;
        let mut counted = BTreeMap::new();
        for outcome in Outcome::ALL {
            let count: u64 = counters.get(&(*outcome as u32), 0)?.iter().sum();
            if count > 0 {
                counted.insert(*outcome, count);
            }
        }
        Ok(counted)
    }

    /// Returns the counters of the VIP at `index`, summed over all CPUs.
    pub fn vip_counters(&self, index: u32) -> Result<VipCounters> {
        Ok(self.maps.vip_counters(index)?)
    }

    /// Writes an agent heartbeat timestamp 59 s in the future, so that the agent appears alive throughout a test. The
    /// datapath accepts timestamps up to a minute ahead.
    pub fn stamp(&mut self) -> Result<()> {
        let runtime = self.maps.runtime();
        self.runtime(Runtime { agent_heartbeat: monotonic_ns()? + 59_000_000_000, ..runtime })
    }
}

fn name(hook: Hook) -> &'static str {
    match hook {
        Hook::Xdp => program::XDP,
        Hook::SlowPath => program::XDP_SLOW_PATH,
        Hook::Frags => program::XDP_FRAGS,
        Hook::Ingress => program::INGRESS,
        Hook::Egress => program::EGRESS,
    }
}

fn named<'a>(bpf: &'a mut Ebpf, name: &str) -> Result<&'a mut Program> {
    bpf.program_mut(name).ok_or_else(|| anyhow!("the object has no program {name}"))
}

/// Returns CLOCK_MONOTONIC in nanoseconds, the clock that the datapath reads.
pub fn monotonic_ns() -> Result<u64> {
    let time = nix::time::clock_gettime(nix::time::ClockId::CLOCK_MONOTONIC).map_err(io::Error::from)?;
    let (seconds, nanos) = (u64::try_from(time.tv_sec())?, u64::try_from(time.tv_nsec())?);
    ensure!(seconds > 0, "the monotonic clock reads zero");
    Ok(seconds * 1_000_000_000 + nanos)
}
