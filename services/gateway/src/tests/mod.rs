//! Tests the gateway's parts together, without an API server: the compiler of routing tables, the elected leader's plan
//! of API writes, and the proxy.

mod budgets;
mod cases;
mod facts;
mod lifetime;
mod overload;
mod policies;
pub mod rig;
mod transport;
mod world;
