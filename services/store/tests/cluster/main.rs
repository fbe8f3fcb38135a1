//! Multi-process cluster tests over a fault-injecting network.
#![expect(clippy::unwrap_used, clippy::expect_used, reason = "a test that cannot go on has failed")]

mod client;
mod defects;
mod etcdctl;
mod faults;
mod harness;
mod history;
mod leadership;
mod limits;
mod members;
mod membership;
#[path = "../ports/mod.rs"]
mod ports;
mod proxy;
mod snapshots;
