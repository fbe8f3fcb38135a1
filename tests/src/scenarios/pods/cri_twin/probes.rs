//! Records what the probes and hooks of `probes.yaml` send to a server in the node's network.

use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Result, ensure};
use apimachinery::tree::{items, str_at};
use serde_json::{Value, json};

use crate::api::Webhook;
use crate::support::device_lab::Lab;
use crate::support::plugin;
use crate::support::wire::{self, Fields};

/// The number of different targets that the pod asks before its end.
const TARGETS: usize = 17;

pub fn record(lab: &Lab<'_>) -> Result<Fields> {
    let network = format!("/proc/{}/ns/net", plugin::init_process(lab.context)?);
    let listener = linux::netns::run_in(network.as_ref(), || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
    listener.set_nonblocking(true)?;
    let server = lab.runtime.block_on(async {
        let server = Webhook::on(tokio::net::TcpListener::from_std(listener)?)?;
        server.script("/moved", json!({"code": 302, "headers": {"location": "/target?from=moved"}})).await?;
        anyhow::Ok(server)
    })?;
    let calls = || server.state.blocking_lock().calls.clone();
    lab.create(&pod(server.port)?)?;
    lab.until("all probes", || {
        let mut targets: Vec<_> = calls().iter().map(|call| str_at(call, &["path"]).to_owned()).collect();
        targets.sort();
        targets.dedup();
        ensure!(targets.len() >= TARGETS, "only {targets:?}");
        Ok(())
    })?;
    lab.delete_pods()?;
    wire::fields(&calls())
}

fn pod(port: u16) -> Result<Value> {
    let text = include_str!("probes.yaml").replace("$port", &port.to_string());
    let handlers = apimachinery::yaml::document(&text)?.tree;
    let containers = items(&handlers, &[]).iter().enumerate().map(|(number, handlers)| {
        let mut container = handlers.clone();
        container["name"] = format!("c{number}").into();
        container["image"] = "corten.local/test-web:v1".into();
        container["args"] = json!(["sleep"]);
        for kind in ["livenessProbe", "readinessProbe"].into_iter().filter(|kind| handlers.get(kind).is_some()) {
            // Every probe fails, since the server has no such page. That must not restart the container.
            container[kind]["failureThreshold"] = 1000.into();
            container[kind]["periodSeconds"] = 1.into();
            container[kind]["timeoutSeconds"] = 20.into();
        }
        container
    });
    let spec = json!({"hostNetwork": true, "containers": containers.collect::<Vec<_>>()});
    Ok(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "probed"}, "spec": spec}))
}
