//! `announcer-demo`: the demo without the test suites. `cargo xtask demo` builds or downloads it.

use clap::Parser as _;

fn main() -> anyhow::Result<()> {
    announcer_tests::demo::Command::parse().run()
}
