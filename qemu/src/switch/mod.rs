//! An Ethernet switch in user space, whose ports can lose and delay frames or be cut.
//!
//! Each port is a Unix socket that speaks the protocol of QEMU's `-netdev stream`. A port outlives its connections, so
//! its faults survive a machine's power cycle. The decisions are in `fabric`, the sockets and threads in `server`.

pub mod control;
mod fabric;
mod server;
pub(crate) mod wire;

pub use fabric::{Faults, Status};
pub use server::{Arguments, run};
