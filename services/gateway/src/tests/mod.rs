//! Tests of the compiler, the leader's plan and the proxy together, without an API server.

mod cases;
mod facts;
mod lifetime;
mod policies;
pub mod rig;
mod transport;
mod world;
