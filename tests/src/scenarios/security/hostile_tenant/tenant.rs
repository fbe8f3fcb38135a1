//! A user with the role `edit` in the namespace of the same name.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use client::{Client, DeleteParams, Resource, resource};
use qemu::wait::Deadline;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::objects::{pod, with};
use crate::context::Context;

pub struct Tenant {
    name: &'static str,
    client: Client,
    runtime: Runtime,
    pub was_throttled: AtomicBool,
}

impl Tenant {
    pub fn new(context: &Context, name: &'static str) -> Result<Tenant> {
        context.kubectl(&format!("create namespace {name}"))?;
        context.kubectl(&format!("create rolebinding edit -n {name} --clusterrole=edit --user={name}"))?;
        let file = context.cluster.folder.join(format!("{name}.conf"));
        context.cortenctl(&["kubeconfig", &file.display().to_string(), "--user", name])?;
        let server = format!("server: https://127.0.0.1:{}", context.node().kubernetes_port);
        let forwarded = |line: &str| match line.split_once("server: ") {
            Some((indent, _)) => format!("{indent}{server}\n"),
            None => format!("{line}\n"),
        };
        std::fs::write(&file, std::fs::read_to_string(&file)?.lines().map(forwarded).collect::<String>())?;
        let runtime = Runtime::new()?;
        let client = runtime.block_on(async { Client::from_kubeconfig(&file) })?;
        let account = || runtime.block_on(client.get(resource::SERVICEACCOUNTS, Some(name), "default"));
        context.eventually("the tenant's role and ServiceAccount", || Ok(account().map(drop)?))?;
        Ok(Tenant { name, client, runtime, was_throttled: AtomicBool::new(false) })
    }

    /// Returns false if a budget refuses the object. A predecessor that has not gone yet stands in for it.
    ///
    /// If it is throttled, it asks again without the pause that the server demands.
    pub fn create(&self, resource: Resource<'_>, name: &str, mut object: Value) -> Result<bool> {
        object["metadata"]["name"] = name.into();
        let answer = Deadline::after(Duration::from_secs(120)).until("a turn to write", || {
            let answer = self.runtime.block_on(self.client.create(resource, Some(self.name), &object));
            let is_throttled = matches!(&answer, Err(error) if error.status().is_some_and(|status| status.code == 429));
            self.was_throttled.fetch_or(is_throttled, Ordering::Relaxed);
            Ok((!is_throttled).then_some(answer))
        })?;
        match answer {
            Err(error) if error.status().is_some_and(|status| status.message.contains("exceed its budget")) => {
                Ok(false)
            }
            Err(error) if !error.is_already_exists() => Err(error).context(name.to_owned()),
            _ => Ok(true),
        }
    }

    /// Tries once to create an object, and returns why that fails.
    pub fn refusal(&self, resource: Resource<'_>, mut object: Value) -> Result<String> {
        object["metadata"]["name"] = "refused".into();
        let answer = self.runtime.block_on(self.client.create(resource, Some(self.name), &object));
        Ok(answer.err().context("it was accepted")?.to_string())
    }

    pub fn delete(&self, resource: Resource<'_>, name: &str) -> Result<()> {
        match self.runtime.block_on(self.client.delete(resource, Some(self.name), name, &DeleteParams::default())) {
            Err(error) if !error.is_not_found() => Err(error).context(name.to_owned()),
            _ => Ok(()),
        }
    }

    /// Starts a web server on a node.
    pub fn serve(&self, app: &str, node: &str) -> Result<()> {
        let pod = with(pod(app), "nodeSelector", json!({"kubernetes.io/hostname": node}));
        self.create(resource::PODS, &format!("{app}-{node}"), pod).map(drop)
    }

    pub fn expose(&self, app: &str, node_port: u16) -> Result<()> {
        let port = json!({"port": 80, "targetPort": 8080, "nodePort": node_port});
        let service = json!({"spec": {"type": "NodePort", "selector": {"app": app}, "ports": [port]}});
        self.create(resource::SERVICES, app, service).map(drop)
    }
}
