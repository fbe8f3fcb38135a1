//! Informers, work queues and leader election.
//!
//! Owns what all controllers share. It must never know a particular resource. Start reading at [`Informer`].

mod cached_object;
mod informer;
pub mod leader;
pub mod metrics;
pub mod workqueue;

pub use cached_object::CachedObject;
pub use informer::{Change, Changes, IndexFunc, Informer, InformerParams};
pub use workqueue::WorkQueue;
