//! `kubectl announcer`.

fn main() {}
