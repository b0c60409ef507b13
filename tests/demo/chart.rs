//! Draws the client's requests during a failover as an SVG chart, for the README.

use std::{
    collections::BTreeSet,
    fmt::Write,
    time::{Duration, Instant},
};

use crate::support::lab::traffic::Probe;

/// The start of the chart's time axis, in milliseconds relative to the fault.
const FIRST_MS: f64 = -400.0;
const LAST_MS: f64 = 1_000.0;
/// The left edge of the plot area, in pixels.
const LEFT: f64 = 110.0;
const WIDTH: f64 = 660.0;
const TOP: usize = 92;
const ROW_HEIGHT: usize = 30;

const STYLE: &str = "text{font:13px system-ui,sans-serif;fill:#1f2328}.title{font-size:17px;font-weight:600}\
                     .note{fill:#59636e}.grid{stroke:#d8dee4}.fault{stroke:#cf222e;stroke-dasharray:4 3}";

/// Draws an SVG chart that marks the start time of each request. The chart has one row for each pod, and one row for
/// failed requests. `fault` is the time at which `leader` was disconnected, and `outage` is the period in which new
/// connections failed.
pub(super) fn draw(
    probes: &[Probe],
    fault: Instant,
    leader: &str,
    outage: Duration,
) -> Result<String, std::fmt::Error> {
    let ms = |at: Instant| {
        (at.saturating_duration_since(fault).as_secs_f64() - fault.saturating_duration_since(at).as_secs_f64()) * 1e3
    };
    let x = |ms: f64| LEFT + (ms - FIRST_MS) / (LAST_MS - FIRST_MS) * WIDTH;
    let pod = |probe: &Probe| probe.result.as_ref().ok().map(|answer| answer.pod.clone());
    let pods: BTreeSet<String> = probes.iter().filter_map(pod).collect();
    let rows: Vec<Option<String>> = pods.into_iter().map(Some).chain([None]).collect();
    let bottom = TOP + rows.len() * ROW_HEIGHT;
    let height = bottom + 36;
    let outage_secs = outage.as_secs_f64();

    let mut svg = String::new();
    writeln!(svg, r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 {height}" width="800" role="img">"#)?;
    writeln!(svg, r##"<style>{STYLE}</style><rect width="800" height="{height}" rx="8" fill="#f6f8fa"/>"##)?;
    writeln!(svg, r#"<text class="title" x="20" y="30">Failover: new connections fail for {outage_secs:.2} s</text>"#)?;
    writeln!(
        svg,
        r#"<text class="note" x="20" y="52">Each mark is one TCP connection to the VIP in a three-node lab.</text>"#
    )?;
    for tick in (FIRST_MS as i32..=LAST_MS as i32).step_by(200) {
        let (x, y) = (x(tick.into()), bottom + 20);
        let class = if tick == 0 { "fault" } else { "grid" };
        writeln!(svg, r#"<line class="{class}" x1="{x:.1}" x2="{x:.1}" y1="{}" y2="{bottom}"/>"#, TOP - 6)?;
        writeln!(svg, r#"<text class="note" x="{x:.1}" y="{y}" text-anchor="middle">{tick} ms</text>"#)?;
    }
    let fault_label = format!("the leader, {leader}, is disconnected");
    writeln!(svg, r#"<text x="{:.1}" y="{}" text-anchor="middle">{fault_label}</text>"#, x(0.0), TOP - 12)?;
    for (row, y) in rows.iter().zip((TOP..).step_by(ROW_HEIGHT)) {
        let (label, color) =
            row.as_ref().map_or(("failed".to_owned(), "#cf222e"), |pod| (format!("pod {pod}"), "#1a7f37"));
        writeln!(svg, r#"<text x="20" y="{}">{label}</text>"#, y + 18)?;
        let times = probes.iter().filter(|probe| pod(probe) == *row).map(|probe| ms(probe.begun));
        for x in times.filter(|at| (FIRST_MS..LAST_MS).contains(at)).map(x) {
            writeln!(svg, r#"<rect x="{x:.1}" y="{}" width="6" height="18" rx="2" fill="{color}"/>"#, y + 4)?;
        }
    }
    Ok(svg + "</svg>\n")
}
