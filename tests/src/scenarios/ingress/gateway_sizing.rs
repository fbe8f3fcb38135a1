//! The gateway's threads and arenas follow the machine, and then `machine.sizing`.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::context::Context;
use crate::support::plugin;

/// Leaves the first node's gateway with three threads, so that later steps see several on any host.
pub fn run(context: &Context) -> Result<()> {
    let cores = std::thread::available_parallelism()?.get();
    let threads = (cores / 2).clamp(2, 32).min(cores);
    context.eventually("a gateway of the machine's size", || has_size(context, threads, threads.max(2)))?;
    let patch = json!({"machine": {"sizing": {"gateway": {"threads": 3, "arenas": 5, "memoryLimit": "1Gi"}}}});
    context.cortenctl_on(context.node(), &["patch", "-p", &patch.to_string()])?;
    context.eventually("a gateway of the chosen size", || has_size(context, 3, 5)).map(drop)
}

fn has_size(context: &Context, threads: usize, arenas: usize) -> Result<()> {
    let processes: Vec<Value> =
        serde_json::from_str(&context.cortenctl_on(context.node(), &["processes", "-o", "json"])?)?;
    let gateway = processes.iter().find(|process| process["name"] == "gateway").context("no gateway")?;
    let [anonymous, rss] = ["anonymousBytes", "rssBytes"].map(|name| gateway[name].as_u64().unwrap_or(0));
    ensure!(0 < anonymous && anonymous < rss, "implausible memory: {gateway}");
    let folder = format!("/proc/{}/root/proc/{}", plugin::init_process(context)?, gateway["pid"]);
    let is_worker = |task: &Path| fs::read_to_string(task.join("comm")).is_ok_and(|name| name == "gateway-proxy\n");
    let found = fs::read_dir(format!("{folder}/task"))?.flatten().filter(|task| is_worker(&task.path())).count();
    ensure!(found == threads, "{found} threads instead of {threads}");
    let environment = fs::read_to_string(format!("{folder}/environ"))?;
    ensure!(environment.contains(&format!("MALLOC_CONF=narenas:{arenas},")), "{environment:?}");
    // It opens its ports once it has its routes.
    let sockets = fs::read_to_string(format!("{folder}/net/tcp"))?;
    ensure!(sockets.contains(&format!(":{:04X} 00000000:0000 0A", 61001)), "it does not listen yet");
    Ok(())
}
