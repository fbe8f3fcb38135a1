//! PostgreSQL on a network volume moves from the worker to the other node, and keeps every acknowledged transaction.

use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::Node;

use super::lab;
use crate::context::Context;
use crate::scenarios::pods::postgres::database::{self, POD};
use crate::support::postgres;

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute";

pub fn wait_for_database(context: &Context, pod: &str) -> Result<()> {
    let answers = || postgres::query(context, pod, "select 1").map(drop);
    context.within(lab::STEP_TIMEOUT, &format!("PostgreSQL in {pod}"), answers).map(drop)
}

/// Cuts the worker's power while the database is under load, and taints its Node.
pub fn fence(context: &Context, worker: &Node) -> Result<()> {
    ensure!(node_of_database(context)? == worker.name, "{POD} is not on the worker");
    let _load = database::load(context)?;
    let acknowledged = database::cut_power(context, worker)?;
    let start = Instant::now();
    context.kubectl(&format!("taint node {} {OUT_OF_SERVICE}", worker.name))?;
    lab::wait(context, &format!("--for=jsonpath={{.spec.nodeName}}={} pod/{POD}", context.node().name))?;
    wait_for_database(context, POD)?;
    println!("  PostgreSQL answered on the other node after {:.0?}", start.elapsed());
    database::verify(context, POD, acknowledged).map(drop)
}

pub fn unfence(context: &Context, worker: &Node) -> Result<()> {
    context.driver().power_on(&context.cluster, worker, &context.artifacts)?;
    context.kubectl(&format!("taint node {} {OUT_OF_SERVICE}-", worker.name)).map(drop)
}

fn node_of_database(context: &Context) -> Result<String> {
    context.kubectl(&format!("get pod {POD} -o jsonpath={{.spec.nodeName}}"))
}
