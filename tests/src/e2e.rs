//! Running scenarios: one cluster for all of them, one line for each.

use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use qemu::{Artifacts, DriverName, Hardware, down, up};

use crate::context::Context;
use crate::report;
use crate::scenarios::{ONLY_BY_NAME, SCENARIOS, Scenario};

/// Runs the named scenarios, or all, on a fresh cluster.
///
/// # Errors
/// An unknown name, or the first scenario that fails.
pub fn run(driver: DriverName, keep: bool, names: &[String]) -> Result<()> {
    // A mistyped name should not cost a build.
    choose(names)?;
    image::host_binaries(&[])?;
    run_with(&Artifacts::build(&Hardware::default())?, driver, keep, names)
}

/// Like [`run`] with an image that is already built.
pub fn run_with(artifacts: &Artifacts, driver: DriverName, keep: bool, names: &[String]) -> Result<()> {
    let (chosen, standalone): (Vec<_>, Vec<_>) = choose(names)?.into_iter().partition(|s| s.needs_cluster);
    let name = match driver {
        DriverName::Qemu => "e2eqemu",
        DriverName::Namespace => "e2e",
    };
    down::down(name)?;
    let context = Context { cluster: up::configure(name, driver, 1, artifacts)?, artifacts: artifacts.clone() };
    if !standalone.is_empty() {
        // These run before the cluster boots, since even an idle emulated machine takes half a processor.
        let outcome = run_all(&context, &standalone, driver);
        if outcome.is_err() || chosen.is_empty() {
            return outcome.and(down::down(name).map(drop));
        }
    }
    let started = Instant::now();
    up::boot(&context.cluster, artifacts, started)?;
    let ready = started.elapsed();
    let outcome = context.prepare().and_then(|()| run_all(&context, &chosen, driver));
    let reported = outcome.and_then(|()| report::report(&context, ready));
    match reported {
        Err(error) if keep => {
            println!("the cluster is left running: export KUBECONFIG={}", context.cluster.kubeconfig().display());
            Err(error)
        }
        Err(error) => {
            explain(&context);
            down::down(name).context("removing the cluster")?;
            Err(error)
        }
        Ok(()) => down::down(name).map(drop),
    }
}

fn choose(names: &[String]) -> Result<Vec<&'static Scenario>> {
    let known = || SCENARIOS.iter().map(|s| s.name).collect::<Vec<_>>().join(", ");
    if let Some(unknown) = names.iter().find(|name| SCENARIOS.iter().all(|s| s.name != **name)) {
        bail!("there is no scenario {unknown}; there are: {}", known());
    }
    let is_named = |s: &Scenario| names.iter().any(|name| name == s.name);
    Ok(SCENARIOS.iter().filter(|s| is_named(s) || (names.is_empty() && !ONLY_BY_NAME.contains(&s.name))).collect())
}

fn run_all(context: &Context, scenarios: &[&Scenario], driver: DriverName) -> Result<()> {
    let mut passed = 0;
    for scenario in scenarios {
        if !scenario.drivers.contains(&driver) {
            println!("scenario {} ... not for this driver: {}", scenario.name, scenario.why_not);
            continue;
        }
        let start = Instant::now();
        let title = format!("scenario {} ({driver:?}) ...", scenario.name);
        println!("{title}");
        if let Err(error) = (scenario.run)(context) {
            println!("{title} FAILED");
            println!("{passed} passed, 1 failed");
            return Err(error.context(format!("scenario {}", scenario.name)));
        }
        passed += 1;
        println!("{title} ok ({:.1} s)", start.elapsed().as_secs_f64());
    }
    println!("{passed} passed, 0 failed");
    Ok(())
}

/// Prints diagnostics after a failure, as far as the cluster still responds.
fn explain(context: &Context) {
    for words in [
        "get nodes,pods,deployments,replicasets,services,endpointslices -A -o wide",
        "get events -A",
        "describe pods -n default",
    ] {
        match context.kubectl(words) {
            Ok(text) => println!("--- kubectl {words}\n{text}"),
            Err(error) => println!("--- kubectl {words}: {error:#}"),
        }
    }
    for service in ["kubelet", "kube-apiserver", "kube-controller-manager", "machined"] {
        match context.cortenctl(&["logs", service, "--tail", "40"]) {
            Ok(text) => println!("--- {service}\n{text}"),
            Err(error) => println!("--- {service}: {error:#}"),
        }
    }
    println!("--- console\n{}", context.console_tail());
}
