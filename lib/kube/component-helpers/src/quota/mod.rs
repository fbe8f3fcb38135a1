//! Computes the ResourceQuota usage of objects, for both quota admission and the quota controller, like upstream's
//! `pkg/quota/v1/evaluator/core`.

mod scopes;
#[cfg(test)]
mod tests;
mod usage;

pub use scopes::in_scope;
pub use usage::{counted_resource, counted_until, counts_claimed_devices, extended_usage, object_usage};
