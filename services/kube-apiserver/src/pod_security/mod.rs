//! The Pod Security Standards (KEP-2579), which the PodSecurity admission plugin enforces.
//!
//! [`policy`] has the levels, [`baseline`] and [`restricted`] the checks, and [`config`] the defaults and exemptions.

mod baseline;
pub mod config;
pub mod policy;
mod restricted;
mod spec;
