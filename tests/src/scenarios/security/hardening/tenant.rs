//! The refusals that a user with the role `edit` meets in a new cluster, and the remedy that they name.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::context::Context;

/// A namespace that no scenario labels.
const NAMESPACE: &str = "kube-public";
const LABEL: &str = "pod-security.kubernetes.io/enforce";

pub fn run(context: &Context) -> Result<()> {
    let as_tenant = |words: &str| format!("--as=tenant -n {NAMESPACE} {words}");
    let refused = |words: &str, reason: &str| {
        let said = context.kubectl_fails(&as_tenant(words))?;
        ensure!(said.lines().last().context("no message")?.contains(reason), "{said}");
        Ok(())
    };
    let pod = |port: u16| {
        let container = json!({"name": "c", "image": "i", "ports": [{"containerPort": 80, "hostPort": port}]});
        format!("run p --image=i --dry-run=server --overrides={}", json!({"spec": {"containers": [container]}}))
    };
    context.kubectl(&format!("create rolebinding tenant -n {NAMESPACE} --clusterrole=edit --user=tenant"))?;
    let service = as_tenant("create service clusterip tenant --tcp=80");
    context.eventually("the tenant's role", || context.kubectl(&service).map(drop))?;
    refused(r#"patch service tenant -p {"spec":{"externalIPs":["192.0.2.1"]}}"#, "cluster.apiServer.denyExternalIPs")?;
    refused(r#"patch service tenant --subresource=status -p {"status":{}}"#, "cannot patch")?;
    for resource in ["endpoints", "endpointslices"] {
        context.kubectl_fails(&as_tenant(&format!("auth can-i create {resource}")))?;
    }
    let remedy = format!("label namespace {NAMESPACE} {LABEL}=privileged");
    refused(&pod(8080), &format!("kubectl {remedy}"))?;
    refused(&remedy, "cannot patch")?;
    context.kubectl(&remedy)?;
    context.kubectl(&as_tenant(&pod(8080)))?;
    refused(&pod(50000), "machines reserve port 50000/tcp for the machine API")?;
    context.kubectl(&format!("label namespace {NAMESPACE} {LABEL}-"))?;
    context.kubectl(&format!("delete -n {NAMESPACE} rolebinding/tenant service/tenant")).map(drop)
}
