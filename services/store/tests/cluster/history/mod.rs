//! Recording and validation of concurrent client histories.
//!
//! [`model`] specifies each request, [`wgl`] checks linearizability, [`watch`] checks watch guarantees, and [`replay`]
//! checks serializable reads. [`workload`] generates the requests.

pub mod model;
pub mod replay;
pub mod watch;
pub mod wgl;
pub mod workload;
