//! A tired administrator: every command of cortenctl that changes a machine is run on the wrong machine, with another
//! cluster's files, with a misspelt value, interrupted, and twice. After each, the cluster answers and has its data.
//!
//! `commands.yaml` has the commands, and `table.rs` runs them. Mistakes that take several steps are in [`STEPS`].

mod configuration;
mod files;
mod lab;
mod restores;
mod table;

use std::time::Instant;

use anyhow::{Context as _, Result};
use qemu::{Size, up};

use crate::context::Context;
use lab::Lab;

type Step = fn(&Lab<'_>) -> Result<()>;

/// The table removes the second control plane, so the later steps have one control plane and the worker.
const STEPS: &[(&str, Step)] = &[
    ("misspelt values in patches", |lab| configuration::misspelt_values(lab.context)),
    ("one address for two machines", |lab| configuration::shared_address(lab.context)),
    ("the wrong configuration file", |lab| configuration::wrong_files(lab.context)),
    ("an address that nobody reaches", |lab| configuration::wrong_address(lab.context)),
    ("a staged change that is forgotten", |lab| configuration::forgotten_change(lab.context)),
    ("a patch for several machines", |lab| configuration::several_machines(lab.context)),
    ("every command", table::run),
    ("encryption keys that are dropped too early", |lab| configuration::dropped_keys(lab.context)),
    ("the file of a rotation", files::of_rotation),
    ("generated files, and a question at a terminal", files::generated),
    ("the snapshot that nobody has asked for", restores::scheduled),
    ("another cluster's snapshot is restored, and that is undone", restores::foreign),
    ("a snapshot of an earlier version", restores::unlabelled),
];

/// Runs on a separate cluster. The shared one is the other cluster, and stays as it is.
pub fn run(other: &Context) -> Result<()> {
    table::is_complete(other)?;
    other.on_cluster("e2emistakes", Size { control_planes: 2, workers: 1 }, |context| {
        let start = Instant::now();
        up::boot(&context.cluster, &context.artifacts, start)?;
        let lab = Lab::new(context, other)?;
        STEPS.iter().try_for_each(|(name, step)| {
            up::progress(start, name);
            step(&lab).and_then(|()| lab.is_intact()).context(*name)
        })
    })
}
