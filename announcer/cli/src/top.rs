//! The flags and the output of `top`, which shows live traffic rates per VIP.

use std::{
    cmp::Reverse,
    io::{IsTerminal, stdout},
};

use announcer_core::state::ForwardingMode;
use announcer_kube::traffic_rates::{Rate, Rates, Top, VipTraffic};
use anyhow::ensure;
use clap::ValueEnum;

use super::{Output, show, style, table, view_format::Format};

/// The flags of `top`.
#[derive(Debug, clap::Args)]
#[command(about = None, long_about = None)]
pub struct TopOptions {
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Format,
    /// Show only the traffic on this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Update interval in seconds; rates are averaged over it
    #[arg(long, short, value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub interval: u64,
    /// Exit after this number of updates [default: unlimited on a terminal, otherwise 1]
    #[arg(long, short, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Sort order
    #[arg(long, value_enum, default_value_t)]
    sort: Sort,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum Sort {
    /// Bits per second, highest first
    #[default]
    Bits,
    /// Packets per second, highest first
    Packets,
    /// Dropped packets per second, highest first
    Dropped,
    /// IP address, lowest first
    Address,
}

impl TopOptions {
    /// Whether each update replaces the previous one on the screen.
    fn is_live(&self) -> bool {
        stdout().is_terminal() && self.output.output() == Output::Table && self.count.is_none()
    }

    /// Returns the number of updates to show.
    #[must_use]
    pub fn updates(&self) -> u64 {
        if self.is_live() { u64::MAX } else { self.count.unwrap_or(1) }
    }

    /// Prints one update.
    ///
    /// # Errors
    /// Fails if `--node` names a node without a responding agent.
    pub fn show(&self, mut top: Top) -> anyhow::Result<()> {
        self.select(&mut top)?;
        if !self.is_live() {
            return show::print(self.output.output(), &top, |top| self.table(top, usize::MAX, style::width()));
        }
        let [columns, rows] = terminal_size();
        Ok(style::draw(&(screen(&style::plain(&self.page(&top, columns, rows)), columns) + "\n"))?)
    }

    /// Formats as many VIPs as fit on a screen, and leaves one row for the cursor.
    fn page(&self, top: &Top, columns: usize, rows: usize) -> String {
        let table = |max_vips| self.table(top, max_vips, Some(columns));
        (1..rows).rev().map(table).find(|text| text.lines().count() < rows).unwrap_or_else(|| table(1))
    }

    /// Applies the `--node` filter to the traffic statistics, and sorts the VIPs as `--sort` specifies.
    fn select(&self, top: &mut Top) -> anyhow::Result<()> {
        if let Some(node) = &self.node {
            ensure!(!top.missing_nodes.contains(node), "the agent on node {node} is not responding");
            ensure!(top.nodes.contains(node), "no agent on node {node}; nodes with an agent: {}", top.nodes.join(", "));
            for vip in &mut top.vips {
                vip.nodes.retain(|name, _| name == node);
                vip.traffic = vip.nodes.get(node).copied().unwrap_or_default();
            }
            top.missing_nodes.clear();
        }
        let sum = |rates: &Rates, value: fn(&Rate) -> f64| {
            [rates.forwarded, rates.delivered, rates.replied].iter().map(value).sum::<f64>()
        };
        let key = |vip: &VipTraffic| match self.sort {
            Sort::Bits => sum(&vip.traffic, |rate| rate.bytes),
            Sort::Packets => sum(&vip.traffic, |rate| rate.packets),
            Sort::Dropped => vip.traffic.dropped,
            Sort::Address => 0.0,
        };
        // The sort is stable, so ties stay in address order. Rates have one decimal place.
        top.vips.sort_by_cached_key(|vip| Reverse((key(vip) * 10.0) as u64));
        Ok(())
    }

    /// Formats the traffic rates of the first `max_vips` VIPs for a terminal of `width` columns.
    fn table(&self, top: &Top, max_vips: usize, width: Option<usize>) -> String {
        if top.vips.is_empty() {
            return "No VIPs found.\n".to_owned();
        }
        let (shown, omitted) = top.vips.split_at(max_vips.min(top.vips.len()));
        let forwarded: (_, fn(&Rates) -> Rate) = ("FWD", |rates| rates.forwarded);
        // A forwarded packet is also delivered on another node, so cluster totals count only deliveries.
        let mut directions = Vec::from_iter(self.node.is_some().then_some(forwarded));
        directions
            .extend::<[(_, fn(&Rates) -> Rate); 2]>([("IN", |rates| rates.delivered), ("OUT", |rates| rates.replied)]);
        let optional = &["PKT/S FWD", "PKT/S OUT", "PKT/S IN", "LEADER", "VIP"];
        let mut rows = table::table(&[]).compact_unless(self.output == Format::Wide, "SERVICES", optional);
        rows.add_column("VIP", shown.iter().map(|row| row.vip.address.to_string()));
        rows.add_column("LEADER", shown.iter().map(|row| table::list(&row.vip.leader)));
        for (name, rate) in directions {
            rows.add_column(&format!("PKT/S {name}"), shown.iter().map(|row| short(rate(&row.traffic).packets)));
            rows.add_column(&format!("BIT/S {name}"), shown.iter().map(|row| short(rate(&row.traffic).bytes * 8.0)));
        }
        rows.add_column("DROPS/S", shown.iter().map(|row| short(row.traffic.dropped)));
        rows.add_column("SERVICES", shown.iter().map(|row| table::list(&row.vip.services)));
        let mut notes = Vec::new();
        if !omitted.is_empty() {
            notes.push(format!("{} not shown; use --count 1.", table::count(omitted.len(), "more VIP", "more VIPs")));
        }
        if !top.missing_nodes.is_empty() {
            let nodes = table::list(&top.missing_nodes);
            notes.push(format!("Traffic on {nodes} is not included because the agent there did not respond."));
        }
        let passthrough = shown.iter().filter(|row| row.vip.mode == ForwardingMode::Passthrough);
        let passthrough: Vec<_> = passthrough.map(|row| row.vip.address).collect();
        if !passthrough.is_empty() {
            notes.push(format!("Traffic in passthrough mode is not counted: {}", table::list(passthrough)));
        }
        table::with_notes(&rows.fit(width), &notes.iter().map(|note| style::paragraph(0, note)).collect::<String>())
    }
}

/// Formats a rate with an SI prefix: `12`, `3.4k`, `1.2G`.
fn short(value: f64) -> String {
    let mut value = value;
    for unit in ["", "k", "M", "G"] {
        if value < 999.95 {
            let text = format!("{value:.1}");
            return text.strip_suffix(".0").unwrap_or(&text).to_owned() + unit;
        }
        value /= 1_000.0;
    }
    format!("{value:.0}T")
}

/// Returns the terminal size as columns and rows.
fn terminal_size() -> [usize; 2] {
    terminal_size::terminal_size().map_or([80, 24], |(columns, rows)| [columns.0.into(), rows.0.into()])
}

/// Adds the terminal escape sequences that make `text` overwrite the previous output, and truncates lines to the
/// terminal width.
fn screen(text: &str, columns: usize) -> String {
    let lines: Vec<String> = text.lines().map(|line| line.chars().take(columns).collect()).collect();
    // Clear after the text instead of before it, to avoid flicker.
    format!("\x1b[H{}\x1b[K\x1b[J", lines.join("\x1b[K\n"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        query: TopOptions,
    }

    fn top() -> Top {
        let text = |n: u8, bytes: f64| {
            let rates = serde_json::json!({
                "forwarded": {"packets": 7.0, "bytes": 448.0}, "delivered": {"packets": 1_234.5, "bytes": bytes},
                "replied": {"packets": 0.5, "bytes": 60.0}, "dropped": 0.0,
            });
            serde_json::json!({
                "address": format!("10.0.10.{n}"), "leader": "n1", "term": 1, "health": "healthy", "mode": "dsr",
                "advertisedBy": [], "services": [format!("shop/web-{n}")], "traffic": rates, "nodes": {"n1": rates},
            })
        };
        let top = serde_json::json!({
            "seconds": 2.0, "nodes": ["n1", "n2"], "missingNodes": ["n3"], "vips": [text(1, 999.0), text(2, 1_500_000.0)],
        });
        serde_json::from_value(top).unwrap()
    }

    fn shown(arguments: &[&str], width: Option<usize>) -> Result<String, String> {
        let query = Command::parse_from([&["top"], arguments].concat()).query;
        let mut top = top();
        query.select(&mut top).map_err(|error| error.to_string())?;
        Ok(style::plain(&query.table(&top, usize::MAX, width)))
    }

    #[test]
    fn top_sorts_by_traffic_and_lists_missing_nodes() {
        insta::assert_snapshot!(shown(&[], None).unwrap(), @r"
        VIP        LEADER  PKT/S IN  BIT/S IN  PKT/S OUT  BIT/S OUT  DROPS/S  SERVICES
        10.0.10.2  n1      1.2k      12M       0.5        480        0        shop/web-2
        10.0.10.1  n1      1.2k      8k        0.5        480        0        shop/web-1

        Traffic on n3 is not included because the agent there did not respond.
        ");
    }

    #[test]
    fn top_for_single_node_adds_forwarded_column() {
        insta::assert_snapshot!(shown(&["--node", "n1", "--sort", "address"], Some(75)).unwrap(), @r"
        VIP        LEADER  BIT/S FWD  BIT/S IN  BIT/S OUT  DROPS/S  SERVICES
        10.0.10.1  n1      3.6k       8k        480        0        shop/web-1
        10.0.10.2  n1      3.6k       12M       480        0        shop/web-2
        Use -o wide to see PKT/S FWD, PKT/S OUT, PKT/S IN.
        ");
        assert_eq!(shown(&["--node", "n4"], None).unwrap_err(), "no agent on node n4; nodes with an agent: n1, n2");
        assert!(shown(&["--node", "n3"], None).is_err());
    }

    #[test]
    fn top_names_vips_whose_traffic_is_not_counted() {
        let mut top = top();
        top.vips[1].vip.mode = ForwardingMode::Passthrough;
        let table = Command::parse_from(["top"]).query.table(&top, usize::MAX, None);
        let note = table.lines().find(|line| line.contains("passthrough"));
        assert!(note.is_some_and(|note| note.contains("10.0.10.2") && !note.contains("10.0.10.1")), "{table}");
    }

    #[test]
    fn traffic_rates_are_formatted_with_si_prefixes() {
        for (value, text) in
            [(0.0, "0"), (0.5, "0.5"), (999.9, "999.9"), (999.96, "1k"), (1_234_567.0, "1.2M"), (3e13, "30T")]
        {
            assert_eq!(short(value), text);
        }
    }

    #[test]
    fn long_lines_are_truncated_to_terminal_width() {
        assert_eq!(screen("abc\nde\n", 2), "\x1b[Hab\x1b[K\nde\x1b[K\x1b[J");
    }

    #[test]
    fn thirty_shared_vips_fit_small_screen_with_count_of_omitted() {
        let mut top = top();
        top.vips[0].vip.services =
            ["tcp", "udp"].map(|end| format!("home-automation/adguard-home-primary-dns-{end}")).into();
        top.vips = vec![top.vips[0].clone(); 30];
        let page = style::plain(&Command::parse_from(["top"]).query.page(&top, 80, 24));
        assert!(page.lines().count() < 24 && page.lines().all(|line| line.chars().count() <= 80), "{page}");
        assert!(page.matches("dns-udp").count() == 9 && page.contains("21 more"), "{page}");
    }
}
