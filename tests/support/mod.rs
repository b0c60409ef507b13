//! The code that the suites, the benchmarks and the demo share.

pub mod cluster;
pub mod kube;
pub mod lab;
pub mod sudo_user;
pub mod wait;

#[cfg(feature = "suites")]
pub(crate) mod bgp;
#[cfg(feature = "suites")]
pub(crate) mod datapath;
#[cfg(feature = "suites")]
pub mod ebpf_object;
#[cfg(feature = "suites")]
pub(crate) mod faults;
#[cfg(feature = "suites")]
pub(crate) mod pages;
#[cfg(feature = "suites")]
pub mod runner;
#[cfg(feature = "suites")]
pub(crate) mod shared_cluster;
#[cfg(feature = "suites")]
pub mod steady_state;
