//! Integration tests of controller manager and scheduler, with a local API server, store and hollow nodes. They are
//! separate from the scenarios because a shared cluster can neither be killed this often nor stay idle.

mod bad_input;
mod controllers;
mod faults;
mod growth;
mod idle;
mod placement;
mod proxy;
mod rollouts;
mod script;
mod snapshot;
mod stale_leases;
mod swapped;
mod volumes;
mod wire;

use anyhow::Result;
use futures_util::future::LocalBoxFuture;

use crate::runner::{self, Selection};

struct Check {
    name: &'static str,
    run: fn(Vec<usize>) -> LocalBoxFuture<'static, Result<()>>,
}

const CHECKS: &[Check] = &[
    Check { name: "faults", run: |every| Box::pin(async move { faults::run(&every).await }) },
    Check { name: "controllers", run: |_| Box::pin(controllers::run()) },
    Check { name: "bad_input", run: |_| Box::pin(bad_input::run()) },
    Check { name: "stale_leases", run: |_| Box::pin(stale_leases::run()) },
    Check { name: "placement", run: |_| Box::pin(placement::run()) },
    Check { name: "swapped", run: |_| Box::pin(swapped::run()) },
    Check { name: "volumes", run: |_| Box::pin(volumes::run()) },
    Check { name: "wire", run: |_| Box::pin(wire::run()) },
    Check { name: "growth", run: |_| Box::pin(growth::run()) },
    Check { name: "idle", run: |_| Box::pin(idle::run()) },
];

/// Runs the selected checks. `every` overrides the numbers of writes between kills.
pub fn run(selection: &Selection, every: &[usize]) -> Result<()> {
    qemu::kubectl::ensure_installed()?;
    let every = if every.is_empty() { faults::KILL_INTERVALS } else { every };
    let tests = selection.choose(CHECKS, |check| check.name, &[])?.into_iter().map(|check| {
        let every = every.to_vec();
        runner::test(check.name, move || runner::block_on((check.run)(every)))
    });
    runner::run(selection, &["corten"], tests.collect())
}
