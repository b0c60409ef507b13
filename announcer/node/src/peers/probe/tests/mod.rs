//! Tests of the failure detector on a simulated LAN.

mod golden;
mod scale;
mod state;
mod timing;
mod translation;
mod verdict;
