//! Tests of the lab and the test runner themselves.

pub(super) mod plain_lab;
pub(super) mod runner;
