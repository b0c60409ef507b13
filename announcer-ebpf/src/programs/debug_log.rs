//! Debug log: one line through aya-log for each frame that concerns a VIP. Only with the feature `log`; without it
//! these functions are empty and cost nothing.

#[cfg(not(feature = "log"))]
pub(super) use off::{log_frame, record_outcome};
#[cfg(feature = "log")]
pub(super) use on::{log_frame, record_outcome};

#[cfg(feature = "log")]
mod on {
    use announcer_ebpf::{
        abi::Outcome,
        packet::{Frame, ethernet, ipv4, ipv6},
    };
    use aya_ebpf::macros::map;
    use aya_log_ebpf::debug;

    use crate::kernel::{Context, PerCpu, Xdp, global_function};

    /// The last outcome that this CPU has counted.
    #[map]
    static LAST_OUTCOME: PerCpu<u32> = PerCpu::with_max_entries(1);

    /// Stores a packet's outcome, so that it can be included in the packet's debug log line.
    #[inline(always)]
    pub(in crate::programs) fn record_outcome(outcome: Outcome) {
        if let Some(last) = LAST_OUTCOME.get(0) {
            last.set(outcome.index());
        }
    }

    global_function!(
        /// Logs one line for a frame. The line starts with the outcome number, which the agent replaces with its name.
        /// As a separate function, it uses no stack while the packet is being processed.
        pub(in crate::programs) fn log_frame(xdp: Xdp) {
            let Some(outcome) = LAST_OUTCOME.get(0).map(|last| last.get()) else { return };
            let frame = xdp.frame();
            // Skip packets that are not ours, which are most of a LAN's traffic.
            if outcome == Outcome::NotOurs.index() || !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
                return;
            }
            let (ip, ether_type) = (frame.part(ethernet::LEN), frame.load(ethernet::ETHER_TYPE));
            if ether_type == ethernet::IPV4 {
                let (source, destination) = (ip.load(ipv4::SOURCE), ip.load(ipv4::DESTINATION));
                debug!(&xdp, "{} {:i} to {:i}", outcome, u32::from_be(source), u32::from_be(destination));
            } else if ether_type == ethernet::IPV6 && frame.has(ethernet::LEN + ipv6::LEN) {
                let source: [u8; 16] = ip.read(ipv6::SOURCE.offset);
                let destination: [u8; 16] = ip.read(ipv6::DESTINATION.offset);
                debug!(&xdp, "{} {:i} to {:i}", outcome, source, destination);
            } else {
                debug!(&xdp, "{} EtherType {:x}", outcome, u16::from_be(ether_type));
            }
        }
    );
}

#[cfg(not(feature = "log"))]
mod off {
    use announcer_ebpf::abi::Outcome;

    use crate::kernel::Xdp;

    #[inline(always)]
    pub(in crate::programs) fn record_outcome(_: Outcome) {}

    #[inline(always)]
    pub(in crate::programs) fn log_frame(_: Xdp) {}
}
