//! End-to-end scenarios and integration checks, and the [`support`] that they share with the benchmarks.
//!
//! A scenario must access a cluster only as users do: through kubectl, cortenctl, the console and the power switch. It
//! never sleeps, but waits for a condition with a deadline. Start reading at `scenarios/mod.rs`.

#![allow(clippy::missing_errors_doc, reason = "callers of this tool only print its errors")]
#![allow(clippy::disallowed_methods, reason = "a tool may block, since it has no health check and no Lease")]

pub mod api;
pub mod book;
pub mod context;
pub mod control;
pub mod e2e;
pub mod licenses;
pub mod report;
pub mod repository;
pub mod runner;
mod scenarios;
pub mod support;
