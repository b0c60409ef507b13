//! Compares the chart's validation of `settings` with the agent's own parser.

use announcer::config::Settings;
use anyhow::ensure;
use clap::Args as _;
use serde_json::json;

use super::Renderer;

/// Valid and invalid values for each setting that is not an enum, at the edges of its syntax and range.
#[rustfmt::skip]
const SAMPLES: &[(&str, &[&str])] = &[
    ("datapath-timeout", &[
        "10m", "banana", "", "600", "2s", "1999ms", "24h", "24h1ns", "1d", "-5m", "+5m", "5m ago", "1h30m", "30m1h",
        "1m1m", "1h 30m", "1h, 30m", "1h,30m", "1h,", "1.5h", "1,5h", "1.5h10m", "1h0.5m", "2 minutes", "5M", "5mx",
        "5m ", "1m500ms", "3000000µs", "00:10:00", "0:0:2.5", "10:00", "PT10M", "pt1h0.5m", "PT3000MS", "P1D",
    ]),
    ("failure-detection-time", &["100ms", "99ms", "0.1s", "10s", "10.000000001s", "1m"]),
    ("peer-port", &["1", "0", "65535", "65536", "080", "many"]),
    ("flows", &["1024", "1023", "16777216", "16777217", "99999999999999999999"]),
    ("listen", &[
        "0.0.0.0:0", "1.2.3.4:65536", "256.0.0.1:80", "01.2.3.4:80", "1.2.3:80", "localhost:80", ":80", "[::]:80",
        "[fe80::1%2]:80", "[::ffff:1.2.3.4]:80", "[1:2:3:4:5:6:7:8]:80", "[1:2:3:4:5:6:7]:80", "[1::2::3]:80",
        "[1:2:3:4::5:6:7:8]:80", "[12345::]:80",
    ]),
    ("classes", &["io.cilium/l2-announcer,b_c", "a/b/c", "a_b/c", "a b", "-a", "a,"]),
    ("interface", &["eth0,bond[0-9]+", r"eth\d{2}", "eth[0-", "a)|(b", "*", "eth{1,2}", r"eth\", "eth0,", ""]),
];

pub(super) fn same_as_agent(renderer: &Renderer) -> anyhow::Result<()> {
    let mut differences = Vec::new();
    for (name, samples) in SAMPLES {
        for sample in *samples {
            let parser = Settings::augment_args(clap::Command::new("agent"));
            let agent = parser.try_get_matches_from(["agent", &format!("--{name}={sample}")]);
            match (agent, renderer.render(&json!({"settings": {*name: sample}}))) {
                (Ok(_), Ok(_)) => {}
                (Err(_), Err(error)) => ensure!(error.to_string().contains(name), "{name}={sample:?}: {error}"),
                (Ok(_), Err(error)) => differences.push(format!("only the agent accepts {name}={sample:?}: {error}")),
                (Err(_), Ok(_)) => differences.push(format!("only the chart accepts {name}={sample:?}")),
            }
        }
    }
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}
