//! Integration tests of controller manager and scheduler, with a local API server, store and hollow nodes. They are
//! separate from the scenarios because a shared cluster can neither be killed this often nor stay idle.

mod bad_input;
mod controllers;
mod faults;
mod idle;
mod placement;
mod proxy;
mod rollouts;
mod script;
mod snapshot;
mod swapped;

use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use futures_util::future::LocalBoxFuture;

struct Check {
    name: &'static str,
    run: fn(Vec<usize>) -> LocalBoxFuture<'static, Result<()>>,
}

const CHECKS: &[Check] = &[
    Check { name: "faults", run: |every| Box::pin(async move { faults::run(&every).await }) },
    Check { name: "controllers", run: |_| Box::pin(controllers::run()) },
    Check { name: "bad_input", run: |_| Box::pin(bad_input::run()) },
    Check { name: "placement", run: |_| Box::pin(placement::run()) },
    Check { name: "swapped", run: |_| Box::pin(swapped::run()) },
    Check { name: "idle", run: |_| Box::pin(idle::run()) },
];

/// Runs the named checks, or all, until one fails. `every` overrides the numbers of writes between kills.
pub fn run(names: &[String], every: &[usize]) -> Result<()> {
    let known = || CHECKS.iter().map(|c| c.name).collect::<Vec<_>>().join(", ");
    if let Some(unknown) = names.iter().find(|name| CHECKS.iter().all(|c| c.name != **name)) {
        bail!("unknown check {unknown}; available: {}", known());
    }
    let every = if every.is_empty() { faults::KILL_INTERVALS } else { every };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    for check in CHECKS.iter().filter(|c| names.is_empty() || names.iter().any(|name| name == c.name)) {
        let start = Instant::now();
        runtime
            .block_on((check.run)(every.to_vec()))
            .with_context(|| format!("the controllers' check {}", check.name))?;
        println!("check {} ... {:.1} s", check.name, start.elapsed().as_secs_f64());
    }
    Ok(())
}
