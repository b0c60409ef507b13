//! Writes packets in pcapng format, with the verdicts that Wireshark shows as `frame.verdict.ebpf_xdp` and
//! `frame.verdict.ebpf_tc`.

use std::{borrow::Cow, collections::BTreeMap, io::Write, time::Duration};

use announcer_ebpf::abi::{Outcome, Verdict};
use pcap_file::{
    DataLink,
    pcapng::{
        PcapNgBlock, PcapNgWriter,
        blocks::{
            enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption},
            interface_description::{InterfaceDescriptionBlock, InterfaceDescriptionOption},
            opt_common::{CommonOption, UnknownOption},
        },
    },
};

use crate::observe::packets::{Hook, Packet};

/// Code of the pcapng option `epb_verdict` (draft-ietf-opsawg-pcapng). It is defined here because the pcapng crate does
/// not support this option.
const VERDICT: u16 = 7;

/// A pcapng writer that flushes after each packet, so the file is valid even if the command is killed.
pub(super) struct Writer {
    blocks: PcapNgWriter<Vec<u8>>,
    to: Box<dyn Write>,
    snaplen: u32,
    interfaces: BTreeMap<(String, Hook), u32>,
}

impl Writer {
    pub(super) fn new(to: Box<dyn Write>, snaplen: u32) -> anyhow::Result<Self> {
        let mut writer = Self { blocks: PcapNgWriter::new(Vec::new())?, to, snaplen, interfaces: BTreeMap::new() };
        writer.flush()?;
        Ok(writer)
    }

    /// Writes a packet. `lost` is the number of packets lost since the previous one.
    pub(super) fn write(&mut self, packet: &Packet, frame: &[u8], lost: u64) -> anyhow::Result<()> {
        let interface_id = self.interface(packet)?;
        let mut options = vec![
            EnhancedPacketOption::Common(CommonOption::Comment(comment(packet).into())),
            EnhancedPacketOption::Common(CommonOption::Unknown(UnknownOption {
                code: VERDICT,
                value: verdict(packet).into(),
            })),
        ];
        if lost > 0 {
            options.push(EnhancedPacketOption::DropCount(lost));
        }
        let data = &frame[..frame.len().min(self.snaplen as usize)];
        let block = EnhancedPacketBlock {
            interface_id,
            timestamp: Duration::try_from(packet.time.as_duration()).unwrap_or_default(),
            original_len: packet.len,
            data: Cow::Borrowed(data),
            options,
        };
        self.blocks.write_block(&block.into_block())?;
        self.flush()
    }

    /// Returns the pcapng interface ID for the packet's interface and hook. Writes an Interface Description Block on
    /// first use.
    fn interface(&mut self, packet: &Packet) -> anyhow::Result<u32> {
        let number = u32::try_from(self.interfaces.len())?;
        let key = (packet.link.clone(), packet.hook);
        if let Some(known) = self.interfaces.get(&key) {
            return Ok(*known);
        }
        let options = vec![
            InterfaceDescriptionOption::IfName(packet.link.as_str().into()),
            InterfaceDescriptionOption::IfDescription(format!("{} of {}", packet.hook, packet.node).into()),
        ];
        let block = InterfaceDescriptionBlock { linktype: DataLink::ETHERNET, snaplen: self.snaplen, options };
        self.blocks.write_block(&block.into_block())?;
        self.interfaces.insert(key, number);
        Ok(number)
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        self.to.write_all(self.blocks.get_ref())?;
        self.to.flush()?;
        self.blocks.get_mut().clear();
        Ok(())
    }
}

fn comment(packet: &Packet) -> String {
    let service = packet.flow.as_ref().and_then(|flow| flow.service.as_ref());
    let parts = [("Service", service), ("pod", packet.pod.as_ref()), ("sent to", packet.to_node.as_ref())];
    let known = parts.into_iter().filter_map(|(what, name)| Some(format!(", {what} {}", name?)));
    packet.outcome.clone() + &known.collect::<String>()
}

/// Encodes the `epb_verdict` value: the hook type and the program's return code.
fn verdict(packet: &Packet) -> Vec<u8> {
    let verdict = Outcome::named(&packet.outcome).map_or(Verdict::Pass, Outcome::verdict);
    let (kind, value): (u8, u64) = match (packet.hook, verdict) {
        // XDP_DROP, XDP_PASS, XDP_TX
        (Hook::Xdp, Verdict::Drop) => (2, 1),
        (Hook::Xdp, Verdict::Pass) => (2, 2),
        (Hook::Xdp, Verdict::Transmit) => (2, 3),
        // TC_ACT_OK, TC_ACT_SHOT, TC_ACT_REDIRECT
        (_, Verdict::Pass) => (1, 0),
        (_, Verdict::Drop) => (1, 2),
        (_, Verdict::Transmit) => (1, 7),
    };
    [&[kind][..], &value.to_ne_bytes()].concat()
}
