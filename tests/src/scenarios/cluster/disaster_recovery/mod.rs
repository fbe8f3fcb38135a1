//! `cortenctl cluster restore` rebuilds three control planes and a worker from SeaweedFS and the recovery file.
//!
//! [`production`] runs PostgreSQL under pgbench and fills the [`bucket`]. A [`drill`] then restores it on a spare
//! machine of the same segment. Finally all machines are destroyed, and [`rebuild`] brings them back.
//! It then does the same for the control planes alone.

mod bucket;
mod drill;
mod lab;
mod production;
mod rebuild;

use std::time::Instant;

use anyhow::{Context as _, Result};
use qemu::{Size, down, up};

use self::lab::Lab;
use crate::context::Context;
use crate::scenarios::pods::postgres::database;
use crate::support::seaweedfs::SeaweedFs;
use crate::support::volumes;

const CLUSTER: &str = "e2edisaster";

pub fn run(context: &Context) -> Result<()> {
    let Some(weed) = SeaweedFs::program()? else { return Ok(()) };
    image::ensure_tools(&[image::Tool::new("age", "age")])?;
    let artifacts = &context.artifacts;
    down::down(CLUSTER)?;
    let cluster = up::configure(CLUSTER, context.cluster.driver, Size { control_planes: 3, workers: 1 }, artifacts)?;
    let with_spare = lab::add_spare(&cluster)?;
    let production = Context { cluster, artifacts: artifacts.clone() };
    Context { cluster: with_spare, artifacts: artifacts.clone() }
        .run_and_remove(|machines| steps(&Lab::new(&production, machines, &weed)?))
}

fn steps(lab: &Lab<'_>) -> Result<()> {
    let start = Instant::now();
    let step = |name: &str, outcome: Result<()>| {
        outcome.with_context(|| format!("in the step \"{name}\"")).inspect(|()| up::progress(start, name))
    };
    let before_the_disaster = || {
        step("boot", production::boot(lab, start))?;
        step("a recovery file", production::make_recovery_file(lab))?;
        step("a database on the worker", production::install(lab))?;
        let load = database::load(lab.production)?;
        let acknowledged = production::back_up(lab.production)?;
        step("a snapshot in the bucket", bucket::wait_for_snapshot(lab))?;
        step("encrypted configurations in the bucket", bucket::check_configurations(lab))?;
        step("a drill beside production", drill::run(lab, acknowledged))?;
        // This backup has transactions that the earlier ones lack, so only the newest will do.
        anyhow::Ok((load, production::back_up(lab.production)?))
    };
    let (load, acknowledged) = before_the_disaster().inspect_err(|_| volumes::explain(lab.production))?;
    step("all machines are destroyed", lab.destroy())?;
    drop(load);
    step("a wrong recovery file and a dry run", rebuild::change_nothing(lab))?;
    step("the restore", rebuild::run(lab, acknowledged))?;
    step("a restore around a worker that has survived", rebuild::control_planes_only(lab))
}
