//! Tests of the compiler, the leader's plan and the proxy together, without an API server.

mod budgets;
mod cases;
mod facts;
mod lifetime;
mod overload;
mod policies;
pub mod rig;
mod transport;
mod world;
