//! `kubectl announcer`.

#[expect(dead_code, reason = "no command uses the module yet")]
mod agents;

fn main() {}
