//! A restarted server does not read the store for each Service, nor for each watch that arrives while it loads their
//! resource. A large cluster has thousands of both.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use apimachinery::meta;
use client::WatchParams;
use client::resource::{SECRETS, SERVICES};
use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use qemu::kubectl::output;
use serde_json::json;
use tokio::time::timeout;

use crate::support::stack::Stack;

const NAMESPACE: Option<&str> = Some("default");
/// Of half a MiB each, so that their load takes a while.
const OBJECTS: usize = 40;
const WATCHES: u64 = 200;
const ADDRESSES: u64 = 200;
const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(mut stack: Stack) -> Result<()> {
    services(&mut stack).await?;
    watches(&mut stack).await
}

async fn services(stack: &mut Stack) -> Result<()> {
    let few = restart(stack).await?;
    let admin = stack.client()?;
    for number in 0..ADDRESSES {
        let service = json!({"metadata": {"name": format!("s{number}")}, "spec": {"ports": [{"port": 80}]}});
        admin.create(SERVICES, NAMESPACE, &service).await?;
    }
    let many = restart(stack).await?;
    ensure!(many < few + ADDRESSES / 2, "a start took {few} reads, and {many} with {ADDRESSES} Services");
    Ok(())
}

async fn watches(stack: &mut Stack) -> Result<()> {
    let secret = |name: &str, bytes| json!({"metadata": {"name": name}, "stringData": {"text": "x".repeat(bytes)}});
    let admin = stack.client()?;
    let mut params = WatchParams::default();
    for number in 0..OBJECTS {
        let created = admin.create(SECRETS, NAMESPACE, &secret(&format!("s{number}"), 512 << 10)).await?;
        meta::resource_version(&created).clone_into(&mut params.resource_version);
    }
    let missed = admin.create(SECRETS, NAMESPACE, &secret("missed", 1)).await?;
    restart(stack).await?;

    let (admin, before) = (stack.client()?, ranges(stack)?);
    let resume = async |_| {
        let mut events = loop {
            match admin.watch(SECRETS, NAMESPACE, &params).await {
                // The server has waited some seconds for its cache.
                Err(error) if error.retry_after().is_some() => {}
                outcome => break outcome?,
            }
        };
        let event = events.try_next().await?;
        ensure!(event.is_some_and(|event| event.object == missed), "a watch has not got the change that it missed");
        Ok(())
    };
    timeout(TIMEOUT, try_join_all((0..WATCHES).map(resume))).await??;
    let reads = ranges(stack)? - before;
    ensure!(reads < WATCHES / 4, "{WATCHES} watches caused {reads} reads of the store");
    Ok(())
}

/// Returns the number of reads until the server is ready again.
async fn restart(stack: &mut Stack) -> Result<u64> {
    stack.kill("kube-apiserver")?;
    let before = ranges(stack)?;
    stack.run_api().await?;
    Ok(ranges(stack)? - before)
}

/// Returns the number of reads that the store has served.
fn ranges(stack: &mut Stack) -> Result<u64> {
    let store = stack.api_arguments().iter().find_map(|flag| flag.strip_prefix("--etcd-servers="));
    let url = format!("{}/metrics", store.context("the store's address")?);
    let page = output(Command::new("curl").args(["-sSf", "--noproxy", "*", "--max-time", "30", &url]))?;
    Ok(page.lines().find_map(|line| line.strip_prefix("etcd_mvcc_range_total ")).context("the metric")?.parse()?)
}
