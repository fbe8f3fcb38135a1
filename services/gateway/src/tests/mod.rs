//! Tests of the compiler, the leader's plan and the proxy together, without an API server.

mod budgets;
mod cases;
mod facts;
mod lifetime;
mod policies;
pub mod rig;
mod strangers;
mod transport;
mod world;
