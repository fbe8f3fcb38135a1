//! A test harness that runs real controllers on a simulated cluster, under the faults that they meet in production.
//!
//! The controller under test gets an ordinary [`client::Client`], so its informers, queue, timers and leader election
//! are the real ones. Behind that client, an in-memory API server makes caches lag, lets writes conflict, fail or lose
//! their reply, and crashes or partitions the leader. The clock is simulated too, so waiting for minutes takes no time.
//!
//! A seed chooses the faults and the scenario's own random numbers. It does not fix the order of hash maps or the
//! jitter of retries, so a failing seed may need a few runs to fail again.
//!
//! The simulated API server has no authorization, admission or garbage collection.
//!
//! This crate owns the simulation and the checks of [`schemas`]. It is for tests only, and must never be linked into a
//! service. Start reading at [`simulate`] and [`Cluster`]. The documentation of the crate `controller` has an example.

#![expect(clippy::expect_used, reason = "a test fails by panicking")]

mod cluster;
mod faults;
mod replica;
pub mod schemas;
mod server;
mod simulation;
#[cfg(test)]
mod tests;

pub use cluster::Cluster;
pub use faults::{FaultCounts, Faults};
pub use server::{Objects, Snapshot};
pub use simulation::simulate;
