//! A node is not given up because the controller manager's watch of Leases is stuck.

use std::time::Duration;

use anyhow::{Result, ensure};
use apimachinery::{meta, time};
use client::Patch;
use client::resource::{LEASES, NODES};
use serde_json::json;

use super::bad_input::within;
use super::idle::KillOnDrop;
use super::proxy::Proxy;
use crate::support::hollow;
use crate::support::stack::{Component, Stack};

const TIMEOUT: Duration = Duration::from_secs(60);
const NODE: &str = "bench-node-0";
const FLAGS: [&str; 3] = ["--leader-elect=false", "--controllers=nodelifecycle", "--node-monitor-grace-period=3s"];

pub async fn run() -> Result<()> {
    let stack = Stack::start_api(&Stack::corten()?, &[], &[]).await?;
    let client = stack.client()?;
    hollow::register(std::slice::from_ref(&client), 1).await?;
    let proxy = Proxy::start(&stack, Component::ControllerManager.user()).await?;
    proxy.hide("/apis/coordination.k8s.io/v1/leases");
    let _manager = KillOnDrop(stack.spawn_component(Component::ControllerManager, proxy.port(), &FLAGS)?);
    let is_ready = async || anyhow::Ok(meta::is_condition_true(&client.get(NODES, None, NODE).await?, "Ready"));
    let read = format!("GET {}", LEASES.path(Some("kube-node-lease"), Some(NODE), None));
    let reads = std::cell::Cell::new(0);
    within(TIMEOUT, "two grace periods that end with a read of the Lease", async || {
        let renewal = Patch::Merge(json!({"spec": {"renewTime": time::now_rfc3339_micro()}}));
        client.patch(LEASES, Some("kube-node-lease"), NODE, None, &renewal).await?;
        reads.set(reads.get() + proxy.take_request_counts().get(&read).unwrap_or(&0));
        ensure!(reads.get() >= 2, "{}", stack.log_tail(Component::ControllerManager));
        Ok(())
    })
    .await?;
    ensure!(is_ready().await?, "a node that renews its Lease was given up");
    within(TIMEOUT, "the end of a silent node", async || {
        ensure!(!is_ready().await?, "it is still ready");
        Ok(())
    })
    .await
}
