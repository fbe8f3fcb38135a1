//! The database, the load on it, and the proof that a copy of it is whole.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use qemu::{DriverName, Node};
use serde_json::{Value, json};

use crate::context::{Context, condition};
use crate::support::{postgres, volumes};

pub const POD: &str = "postgres-0";
pub const CLAIM: &str = "data-postgres-0";

/// Each transaction adds a row. Others see it before pgbench is told, so the count includes all that are acknowledged.
const COUNT: &str = "select count(*) from pgbench_history";
/// Each transaction adds one amount to all four tables, so a lost one cannot hide behind a later one.
const IS_BALANCED: &str = "select (select sum(delta) from pgbench_history) = all (array[
    (select sum(abalance) from pgbench_accounts),
    (select sum(tbalance) from pgbench_tellers),
    (select sum(bbalance) from pgbench_branches)])";

/// A script in the database's pod, whose output is kept on this host. Its kubectl is killed when it is dropped.
pub struct Background {
    process: Child,
    log: PathBuf,
}

impl Background {
    fn in_pod(context: &Context, name: &str, script: &str) -> Result<Background> {
        let log = context.cluster.folder.join(format!("{name}.log"));
        let file = File::create(&log)?;
        let mut kubectl = qemu::kubectl::kubectl(&context.cluster);
        kubectl.args(["exec", POD, "--", "sh", "-c", script]);
        kubectl.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        Ok(Background { process: kubectl.spawn().context("kubectl")?, log })
    }

    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the StatefulSet of [`POD`] and [`CLAIM`].
pub fn stateful_set(class: Option<&str>, size: &str) -> Value {
    let labels = json!({"app": "storage", "role": "primary"});
    json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "postgres"},
        "spec": {
            "serviceName": "postgres",
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": postgres::pod_spec(postgres::SERVE)},
            "volumeClaimTemplates": [volumes::claim("data", class, size)],
        },
    })
}

/// Starts pgbench at a rate that leaves the processors to others. It ends with the first error or restart.
pub fn load(context: &Context) -> Result<Background> {
    let rate = if context.cluster.driver == DriverName::Qemu { 4 } else { 25 };
    Background::in_pod(context, "pgbench", &format!("exec pgbench --no-vacuum --client=2 --rate={rate} --time=7200"))
}

/// Cuts the power of the database's node while it is under load. Returns the last number of transactions that was seen.
pub fn cut_power(context: &Context, node: &Node) -> Result<u64> {
    let follower = Background::in_pod(context, "counts", &format!(r"printf '%s\n' '{COUNT} \watch 0.1' | psql -XAtq"))?;
    let counts = || follower.output().lines().filter_map(|line| line.parse().ok()).collect::<BTreeSet<u64>>();
    volumes::wait(context, "transactions up to the cut", || {
        ensure!(counts().len() >= 3, "psql says: {}", follower.output());
        Ok(())
    })?;
    context.driver().power_off(&context.cluster, node)?;
    // By then the last counts have arrived.
    volumes::wait(context, "a Node that is not ready", || {
        let node = context.get(&format!("node {}", node.name))?;
        ensure!(condition(&node, "Ready").is_some_and(|ready| ready["status"] != "True"), "it is ready");
        Ok(())
    })?;
    Ok(counts().pop_last().unwrap_or_default())
}

pub fn committed(context: &Context, pod: &str) -> Result<u64> {
    let count = postgres::query(context, pod, COUNT)?;
    count.parse().with_context(|| format!("{pod} counts {count:?}"))
}

/// Waits for another transaction, which a frozen volume or a restarted server would prevent, and returns their number.
pub fn goes_on(context: &Context) -> Result<u64> {
    let before = committed(context, POD)?;
    let mut now = before;
    volumes::wait(context, "another transaction", || {
        now = committed(context, POD)?;
        let log = || fs::read_to_string(context.cluster.folder.join("pgbench.log")).unwrap_or_default();
        ensure!(now > before, "there are still {now}; pgbench says: {}", log());
        Ok(())
    })?;
    Ok(now)
}

/// Checks a database that has no load, and returns the number of its transactions.
pub fn verify(context: &Context, pod: &str, acknowledged: u64) -> Result<u64> {
    postgres::wait_until_serving(context, pod)?;
    let found = committed(context, pod)?;
    ensure!(found >= acknowledged, "{pod} has {found} of {acknowledged} acknowledged transactions");
    ensure!(postgres::query(context, pod, IS_BALANCED)? == "t", "the balances in {pod} differ from its history");
    // It reports damage on its standard output, which the error of a failed command leaves out.
    let check = "pg_amcheck --install-missing --heapallindexed --parent-check >&2";
    postgres::shell(context, pod, check).with_context(|| format!("pg_amcheck in {pod}"))?;
    println!("  {pod} has {found} transactions, of which {acknowledged} were required, and pg_amcheck is clean");
    Ok(found)
}
