//! Runs scenarios. They share a cluster, which is replaced when one of them has failed on it or has spoiled it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use qemu::{Artifacts, DriverName, Hardware, down, up};
use serde_json::json;

use crate::context::Context;
use crate::runner::{self, Selection};
use crate::scenarios::{ONLY_BY_NAME, Partition, SCENARIOS, Scenario};

const PROGRAMS: &[&str] = &["corten", "corten-cni", "cortenctl", "qemu", "node-plugin"];

/// The command line of `cargo e2e`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Backend that runs the nodes.
    #[arg(long, value_enum, default_value = "qemu")]
    driver: DriverName,
    /// Name of the shared cluster; by default e2e, or e2eqemu in QEMU. Commands that run at the same time need
    /// different names.
    #[arg(long)]
    name: Option<String>,
    /// After a failure on the shared cluster, leave it running and skip the rest.
    #[arg(long)]
    keep: bool,
    /// Run only this part of the scenarios.
    #[arg(long, value_enum)]
    partition: Option<Partition>,
    #[command(flatten)]
    selection: Selection,
}

/// Runs the selected scenarios.
///
/// # Errors
/// A filter matches nothing, or the build or a scenario has failed.
pub fn run(Options { driver, name, keep, partition, selection }: Options) -> Result<()> {
    let ignored = if partition.is_some() { &[] } else { ONLY_BY_NAME };
    let mut scenarios = selection.choose(SCENARIOS, |scenario| scenario.name, ignored)?;
    scenarios.retain(|scenario| scenario.drivers.contains(&driver) || selection.names(scenario.name));
    scenarios.retain(|scenario| partition.is_none() || partition == Partition::of(scenario, driver));
    // Machines of their own come before the shared cluster, since even an idle emulated one takes half a processor.
    scenarios.sort_by_key(|scenario| (scenario.needs_cluster, scenario.spoils_cluster));
    let default_name = match driver {
        DriverName::Qemu => "e2eqemu",
        DriverName::Namespace => "e2e",
    };
    let name = name.unwrap_or_else(|| default_name.to_owned());
    let shared = Shared { driver, name, keep, context: None, state: State::Off };
    let shared = Arc::new(Mutex::new(shared));
    let tests = scenarios.into_iter().map(|scenario| {
        let shared = Arc::clone(&shared);
        runner::test(scenario.name, move || shared.lock().unwrap_or_else(PoisonError::into_inner).run(scenario))
    });
    let outcome = runner::run(&selection, PROGRAMS, tests.collect());
    let finished = shared.lock().unwrap_or_else(PoisonError::into_inner).finish();
    outcome.and(finished)
}

/// Runs one scenario that starts its own cluster, with another image than that of the tests.
///
/// # Errors
/// There is no such scenario, or it has failed.
pub fn run_on(name: &str, driver: DriverName, artifacts: Artifacts) -> Result<()> {
    const CLUSTER: &str = "e2ebench";
    let scenario = SCENARIOS.iter().find(|scenario| scenario.name == name && !scenario.needs_cluster);
    let scenario = scenario.with_context(|| format!("there is no scenario {name} with a cluster of its own"))?;
    down::down(CLUSTER)?;
    Context { cluster: up::configure(CLUSTER, driver, 1, &artifacts)?, artifacts }.run_and_remove(scenario.run)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Off,
    Clean,
    /// See [`Scenario::spoils_cluster`].
    Spoiled,
    /// A scenario has failed or panicked on it.
    Failed,
    /// It could not be built or booted. Another attempt for each scenario would take hours.
    Unavailable,
}

impl State {
    fn suits(self, scenario: &Scenario) -> bool {
        !scenario.needs_cluster || self == State::Clean || (self == State::Spoiled && scenario.takes_spoiled_cluster)
    }
}

/// The cluster that the scenarios share.
struct Shared {
    driver: DriverName,
    name: String,
    keep: bool,
    context: Option<Context>,
    state: State,
}

impl Shared {
    fn run(&mut self, scenario: &Scenario) -> Result<()> {
        if !scenario.drivers.contains(&self.driver) {
            runner::skip(&format!("not for this driver: {}", scenario.why_not));
            return Ok(());
        }
        if self.is_kept() {
            runner::skip("the cluster of a failure is kept");
            return Ok(());
        }
        if self.context.is_none() || !self.state.suits(scenario) {
            self.replace(scenario.needs_cluster)?;
        }
        let context = self.context.as_ref().context("there is no cluster")?;
        if !scenario.needs_cluster {
            return (scenario.run)(context);
        }
        let before = std::mem::replace(&mut self.state, State::Failed);
        (scenario.run)(context).inspect_err(|_| explain(context))?;
        self.state = if scenario.spoils_cluster { State::Spoiled } else { before };
        Ok(())
    }

    /// Configures a new cluster in place of the old one, and boots it if asked.
    fn replace(&mut self, boot: bool) -> Result<()> {
        if std::mem::replace(&mut self.state, State::Unavailable) == State::Unavailable {
            bail!("the cluster did not start for an earlier scenario");
        }
        let artifacts = match self.context.take() {
            Some(old) => old.artifacts,
            None => artifacts()?,
        };
        down::down(&self.name)?;
        let cluster = up::configure(&self.name, self.driver, 1, &artifacts)?;
        let context = self.context.insert(Context { cluster, artifacts });
        if let Some(handler) = &runner::options().runtime_handler {
            context.patch_configs(&json!({"machine": {"defaultRuntimeHandler": handler}}))?;
        }
        if boot {
            up::boot(&context.cluster, &context.artifacts, Instant::now()).inspect_err(|_| explain(context))?;
            context.prepare()?;
        }
        self.state = if boot { State::Clean } else { State::Off };
        Ok(())
    }

    fn is_kept(&self) -> bool {
        self.keep && matches!(self.state, State::Failed | State::Unavailable)
    }

    /// Removes the cluster, unless it is to be kept.
    fn finish(&self) -> Result<()> {
        let Some(context) = &self.context else { return Ok(()) };
        if self.is_kept() {
            println!("the cluster is left running: export KUBECONFIG={}", context.cluster.kubeconfig().display());
            return Ok(());
        }
        down::down(&context.cluster.name).map(drop).context("removing the cluster")
    }
}

/// Builds or fetches the image and the runtime that the command line asks for.
fn artifacts() -> Result<Artifacts> {
    let (options, hardware) = (runner::options(), Hardware::default());
    let artifacts = match &options.containerd {
        Some(directory) => Artifacts::build_with_containerd(&hardware, directory)?,
        None => Artifacts::from_release_or_build(&hardware, options.from_release.as_deref())?,
    };
    artifacts.with_crio(options.crio.as_deref())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scenario_gets_a_new_cluster_unless_the_old_one_suits_it() {
        let states = [State::Off, State::Clean, State::Spoiled, State::Failed];
        for (name, expected) in [
            ("workload", [false, true, false, false]),
            ("reset", [false, true, true, false]),
            ("flash", [true, true, true, true]),
        ] {
            let scenario = SCENARIOS.iter().find(|scenario| scenario.name == name).unwrap();
            assert_eq!(states.map(|state| state.suits(scenario)), expected, "{name}");
        }
    }
}
