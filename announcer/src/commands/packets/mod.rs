//! `announcer monitor` and `announcer capture`: show load balancer packets and what the datapath did with each.

mod frame;
mod pcapng;

use std::{
    fs::File,
    io::{IsTerminal, Write, stdout},
    net::IpAddr,
    path::PathBuf,
    time::Instant,
};

use announcer_cli::{Output, show, style};
use announcer_ebpf::abi::{Outcome, OutcomeSet, Verdict};
use anyhow::{Context, bail};

use super::query;
use crate::{
    config::PathFlags,
    observe::{
        control::{self, path},
        packets::{Hook, Packet, Record},
    },
};

/// Flags of `announcer monitor` and `announcer capture` that select which packets to show and when to exit.
#[derive(Debug, clap::Args)]
struct PacketQuery {
    /// Show only packets to or from these load balancer IPs or client IPs
    #[arg(value_name = "ADDRESS")]
    addresses: Vec<IpAddr>,
    /// Show only packets of this client IP
    #[arg(long, value_name = "ADDRESS")]
    client: Option<IpAddr>,
    /// Show only packets with these outcomes, such as `forwarded`; `drop` matches all dropped packets
    #[arg(long, value_name = "OUTCOME", value_delimiter = ',', value_parser = outcomes)]
    outcome: Vec<OutcomeSet>,
    /// Exit after this number of packets
    #[arg(long, short, value_name = "NUMBER")]
    count: Option<u64>,
    /// Exit after this duration; monitoring adds overhead to every load balancer packet
    #[arg(long, value_name = "TIME", default_value = "10m")]
    duration: jiff::SignedDuration,
    #[command(flatten)]
    paths: PathFlags,
}

/// Parses an outcome name, or a verdict (`pass`, `drop`, `transmit`) that selects all outcomes with that verdict.
fn outcomes(text: &str) -> Result<OutcomeSet, String> {
    let verdict = match text {
        "pass" => Some(Verdict::Pass),
        "drop" => Some(Verdict::Drop),
        "transmit" => Some(Verdict::Transmit),
        _ => None,
    };
    let named = || Outcome::named(text).map(|outcome| OutcomeSet::of(&[outcome]));
    verdict.map(OutcomeSet::with_verdict).or_else(named).ok_or_else(|| {
        let names: Vec<&str> = Outcome::ALL.iter().map(|outcome| outcome.name()).collect();
        format!("unknown packet outcome: expected pass, drop, transmit or one of {}", names.join(", "))
    })
}

impl PacketQuery {
    /// Streams packets from the agent, and calls `each` with every matching packet, its frame, and the number of
    /// packets lost since the previous call.
    ///
    /// `max_len` is the maximum number of bytes to capture per frame.
    fn run(&self, max_len: u32, mut each: impl FnMut(&Packet, &[u8], u64) -> anyhow::Result<()>) -> anyhow::Result<()> {
        // The datapath can filter by only one address.
        let address = if let [only] = self.addresses[..] { Some(only) } else { self.client };
        let address = address.map_or_else(|| "all".to_owned(), |address| address.to_string());
        let socket = self.paths.load()?.control_socket();
        let mut stream = control::stream(&socket, &format!("{}/{max_len}/{address}", path::PACKETS))?;
        let end = self.duration.try_into().ok().and_then(|duration| Instant::now().checked_add(duration));
        let (mut seen, mut lost) = (0, 0);
        // When idle, the agent sends `Lost(0)` every second as a keepalive.
        while end.is_none_or(|end| Instant::now() < end) && self.count.is_none_or(|count| seen < count) {
            match Record::read(&mut stream).context("cannot read the packet stream from the agent")? {
                None => bail!("the agent closed the connection"),
                Some(Record::Lost(0)) if query::is_abandoned() => return Ok(()),
                Some(Record::Lost(more)) => lost += more,
                Some(Record::Packet(packet, frame)) => {
                    if self.wants(&packet, &frame) {
                        each(&packet, &frame, std::mem::take(&mut lost))?;
                        seen += 1;
                    }
                }
            }
        }
        Ok(())
    }

    fn wants(&self, packet: &Packet, frame: &[u8]) -> bool {
        let outcome = Outcome::named(&packet.outcome);
        let is_chosen = outcome.is_some_and(|outcome| self.outcome.iter().any(|set| set.contains(outcome)));
        // Hide liveness probes by default: nodes send 20 per second.
        let is_probe = matches!(outcome, Some(Outcome::ProbeAnswered | Outcome::PeerAnswer));
        if !(is_chosen || self.outcome.is_empty() && !is_probe) {
            return false;
        }
        let ends = match &packet.flow {
            Some(flow) => [Some(flow.client.ip()), Some(flow.vip.ip())],
            None => frame::ends(frame),
        };
        (self.addresses.is_empty() || ends.iter().flatten().any(|end| self.addresses.contains(end)))
            && self.client.is_none_or(|client| ends[0] == Some(client))
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct Monitor {
    #[command(flatten)]
    query: PacketQuery,
    /// Output format; JSON prints one packet per line
    #[arg(long, short, value_enum, default_value_t)]
    output: Output,
}

impl Monitor {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        self.query.run(0, |packet, frame, lost| {
            if lost > 0 {
                eprintln!(
                    "announcer: {lost} packets not shown because the packet rate is too high; filter by IP \
                     address to reduce it"
                );
            }
            match self.output {
                Output::Table => show::write(&style::fold(&line(packet, frame), style::width())),
                Output::Json => show::write(&serde_json::to_string(packet)?),
                Output::Yaml => show::write(&format!("---\n{}", serde_saphyr::to_string(packet)?)),
            }
        })
    }
}

/// Formats a packet as one line: time, node, interface, flow and outcome.
fn line(packet: &Packet, frame: &[u8]) -> String {
    let Packet { time, node, link, outcome, .. } = packet;
    let what = match &packet.flow {
        Some(flow) => {
            let ends = if packet.hook == Hook::TcEgress { [flow.vip, flow.client] } else { [flow.client, flow.vip] };
            let service = flow.service.as_ref().map(|service| format!(" ({service})")).unwrap_or_default();
            format!("{} > {} {}{service}", ends[0], ends[1], frame::describe_payload(flow.protocol, frame))
        }
        None => frame::describe(frame),
    };
    let pod = packet.pod.as_ref().map(|pod| {
        let way = if packet.hook == Hook::TcEgress { "from" } else { "to" };
        format!(" {way} {pod}")
    });
    let node_after = packet.to_node.as_ref().map(|node| format!(" to {node}"));
    let (pod, node_after) = (pod.unwrap_or_default(), node_after.unwrap_or_default());
    format!("{} {node} {link}  {what}  {outcome}{pod}{node_after}", time.strftime("%H:%M:%S%.6f"))
}

#[derive(Debug, clap::Args)]
pub(super) struct Capture {
    #[command(flatten)]
    query: PacketQuery,
    /// Output file, or `-` for standard output (for example, `| wireshark -k -i -`)
    #[arg(long, short, value_name = "FILE", default_value = "-")]
    write: PathBuf,
    /// Maximum number of bytes to capture per frame
    #[arg(long, short, value_name = "BYTES", default_value_t = 16_384, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    snaplen: u32,
}

impl Capture {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let to: Box<dyn Write> = if self.write.as_os_str() != "-" {
            let file = File::create(&self.write);
            Box::new(file.with_context(|| format!("cannot write to {}", self.write.display()))?)
        } else if stdout().is_terminal() {
            bail!(
                "refusing to write a binary capture to a terminal: use --write FILE, or pipe the output to \
                 `tshark -r -`"
            );
        } else {
            Box::new(stdout())
        };
        let mut file = pcapng::Writer::new(to, self.snaplen)?;
        let ended = self.query.run(self.snaplen, |packet, frame, lost| file.write(packet, frame, lost));
        match ended {
            // The reader closed the pipe.
            Err(_) if query::is_abandoned() => Ok(()),
            ended => ended,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::observe::packets::Flow;

    #[derive(Debug, Parser)]
    struct Command {
        #[command(flatten)]
        query: PacketQuery,
    }

    fn packet(hook: Hook, outcome: Outcome) -> Packet {
        Packet {
            time: jiff::Timestamp::UNIX_EPOCH,
            node: "n1".to_owned(),
            link: "eth0".to_owned(),
            hook,
            outcome: outcome.name().to_owned(),
            flow: Some(Flow {
                client: "10.0.0.50:40000".parse().unwrap(),
                vip: "10.0.0.200:80".parse().unwrap(),
                protocol: 6,
                service: Some("shop/web".to_owned()),
            }),
            pod: None,
            to_node: None,
            len: 60,
        }
    }

    #[test]
    fn filters_packets_by_address_client_and_outcome() {
        let wants = |arguments: &[&str], outcome| {
            let command = Command::try_parse_from(["monitor"].iter().chain(arguments)).unwrap();
            command.query.wants(&packet(Hook::Xdp, outcome), &[])
        };
        assert!(wants(&[], Outcome::Forwarded) && !wants(&[], Outcome::ProbeAnswered));
        assert!(wants(&["10.0.0.200"], Outcome::Forwarded) && wants(&["10.0.0.50"], Outcome::Forwarded));
        assert!(wants(&["fd00::200", "10.0.0.200"], Outcome::Forwarded));
        assert!(!wants(&["10.0.0.201"], Outcome::Forwarded));
        assert!(!wants(&["--client", "10.0.0.200"], Outcome::Forwarded));
        assert!(wants(&["--outcome", "drop"], Outcome::DropTtl) && !wants(&["--outcome", "drop"], Outcome::Forwarded));
        assert!(wants(&["--outcome", "forwarded,probe_answered"], Outcome::ProbeAnswered));
        let error = Command::try_parse_from(["monitor", "--outcome", "lost"]).unwrap_err().to_string();
        assert!(error.contains("drop_no_backend"), "{error}");
    }

    #[test]
    fn packet_line_shows_flow_and_outcome() {
        let request = Packet { to_node: Some("n2".to_owned()), ..packet(Hook::Xdp, Outcome::Forwarded) };
        assert_eq!(
            line(&request, &[]),
            "00:00:00.000000 n1 eth0  10.0.0.50:40000 > 10.0.0.200:80 TCP (shop/web)  forwarded to n2"
        );
        let reply = Packet { pod: Some("shop/web-7".to_owned()), ..packet(Hook::TcEgress, Outcome::ReplyTranslated) };
        assert!(
            line(&reply, &[])
                .ends_with("10.0.0.200:80 > 10.0.0.50:40000 TCP (shop/web)  reply_translated from shop/web-7")
        );
    }
}
