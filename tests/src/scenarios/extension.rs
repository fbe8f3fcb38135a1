//! An admission webhook behind a Service, whose pod runs on the last node. The test image has no TLS, so the pod relays
//! its connections to a webhook server on the bridge of the namespaces.

use std::net::TcpListener;

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::namespace::{BRIDGE_ADDRESS, segment};
use serde_json::json;

use crate::api::Webhook;
use crate::context::Context;

const CREATE: &str = "create configmap admitted --dry-run=server -o jsonpath={.data.by}";

pub fn run(context: &Context) -> Result<()> {
    let listener = linux::netns::run_in(&segment(&context.cluster), || TcpListener::bind((BRIDGE_ADDRESS, 0)))??;
    listener.set_nonblocking(true)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let webhook = runtime.block_on(async { Webhook::on(tokio::net::TcpListener::from_std(listener)?) })?;
    let patch = json!([{"op": "add", "path": "/data", "value": {"by": "webhook"}}]);
    runtime.block_on(webhook.script("/mutate", json!({"patch": patch})))?;
    let node = context.cluster.nodes.last().context("a machine")?;
    context.apply(&manifest(&node.name, &webhook))?;
    context.eventually("a patch from the webhook", || {
        let author = context.kubectl(CREATE)?;
        ensure!(author == "webhook", "the ConfigMap is by {author:?}");
        Ok(())
    })?;
    context.kubectl("delete pod hook --timeout=60s")?;
    context.eventually("a refusal that names the Service", || {
        let said = context.kubectl_fails(CREATE)?;
        ensure!(said.contains("no endpoints available for service \"hook\""), "{said}");
        Ok(())
    })?;
    context.kubectl("delete mutatingwebhookconfiguration/hook service/hook")?;
    context.kubectl(CREATE).map(drop)
}

fn manifest(node: &str, Webhook { port, ca, .. }: &Webhook) -> String {
    format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: hook, labels: {{app: hook}}}}
spec:
  nodeName: {node}
  containers:
  - name: relay
    image: corten.local/test-web:v1
    command: [/test-web, relay, "8443", "{BRIDGE_ADDRESS}:{port}"]
    ports: [{{name: https, containerPort: 8443}}]
---
apiVersion: v1
kind: Service
metadata: {{name: hook}}
spec: {{selector: {{app: hook}}, ports: [{{port: 443, targetPort: https}}]}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {{name: hook}}
webhooks:
- name: hook.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {{service: {{namespace: default, name: hook, path: /mutate}}, caBundle: {ca}}}
  namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: default}}}}
  rules: [{{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [configmaps]}}]
"#
    )
}
