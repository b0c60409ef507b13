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
    use aya_ebpf::{bindings::xdp_md, macros::map, maps::PerCpuArray, programs::XdpContext};
    use aya_log_ebpf::debug;

    use crate::programs::packet_pointer::PacketPointer;

    /// The last outcome that this CPU has counted.
    #[map]
    static LAST_OUTCOME: PerCpuArray<u32> = PerCpuArray::with_max_entries(1, 0);

    /// Stores a packet's outcome, so that it can be included in the packet's debug log line.
    #[inline(always)]
    pub(in crate::programs) fn record_outcome(outcome: u32) {
        if let Some(last) = LAST_OUTCOME.get_ptr_mut(0) {
            // SAFETY: this CPU's map value.
            unsafe { *last = outcome };
        }
    }

    /// Writes the debug log line for a frame.
    #[inline(always)]
    pub(in crate::programs) fn log_frame(ctx: &XdpContext) {
        announcer_log_frame(ctx.ctx);
    }

    /// Logs one line for a frame. The line starts with the outcome number, which the agent replaces with its name. This
    /// is a BPF global function (see [`super::hook`]), so it uses no stack while the packet is being processed.
    #[unsafe(no_mangle)]
    #[inline(never)]
    extern "C" fn announcer_log_frame(ctx: *mut xdp_md) -> u32 {
        let ctx = XdpContext::new(ctx);
        let Some(last) = LAST_OUTCOME.get_ptr(0) else { return 0 };
        // SAFETY: this CPU's map value.
        let outcome = unsafe { *last };
        // Skip packets that are not ours, which are most of a LAN's traffic.
        if outcome == Outcome::NotOurs as u32 {
            return 0;
        }
        let frame = PacketPointer::of_xdp(ctx.ctx);
        if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
            return 0;
        }
        // SAFETY: the frame length was checked to cover the headers.
        let (ether_type, source, destination) = unsafe {
            let ip = frame.part(ethernet::LEN);
            let ether_type: u16 = frame.load(ethernet::ETHER_TYPE);
            (ether_type, ip.load::<u32>(ipv4::SOURCE), ip.load::<u32>(ipv4::DESTINATION))
        };
        if ether_type == ethernet::IPV4 {
            debug!(&ctx, "{} {:i} to {:i}", outcome, u32::from_be(source), u32::from_be(destination));
        } else if ether_type == ethernet::IPV6 && frame.has(ethernet::LEN + ipv6::LEN) {
            // SAFETY: the frame length was checked to cover the header.
            let (source, destination): ([u8; 16], [u8; 16]) = unsafe {
                let ip = frame.part(ethernet::LEN);
                (ip.load(ipv6::SOURCE), ip.load(ipv6::DESTINATION))
            };
            debug!(&ctx, "{} {:i} to {:i}", outcome, source, destination);
        } else {
            debug!(&ctx, "{} EtherType {:x}", outcome, u16::from_be(ether_type));
        }
        0
    }
}

#[cfg(not(feature = "log"))]
mod off {
    use aya_ebpf::programs::XdpContext;

    #[inline(always)]
    pub(in crate::programs) fn record_outcome(_: u32) {}

    #[inline(always)]
    pub(in crate::programs) fn log_frame(_: &XdpContext) {}
}
