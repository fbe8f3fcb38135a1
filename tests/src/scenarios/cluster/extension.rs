//! The ways to extend the API, with servers behind a Service whose pod runs on the last node: a definition with a rule
//! and conversion, an admission webhook, a policy, and an aggregated server for metrics.
//!
//! The test image has no TLS, so the pod relays its connections to servers in this process.

use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use pki::{Ca, IssueRequest, Usage};
use qemu::DriverName;
use qemu::drivers::namespace::{BRIDGE_ADDRESS, segment};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::api::{Sample, Webhook};
use crate::context::Context;
use crate::scenarios::config::apply::contains;

pub const GET_FRONT_PROXY_CAS: &str =
    "get configmap extension-apiserver-authentication -n kube-system -o jsonpath={.data.requestheader-client-ca-file}";
/// The address at which an emulated machine reaches this host's loopback.
const HOST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
const CREATE: &str = "create configmap admitted --dry-run=server -o jsonpath={.data.by}";

pub fn run(context: &Context) -> Result<()> {
    let backends = Backends::start(context)?;
    expect_metrics(context)?;
    backends.script()?;
    context.apply(&EXTENSIONS.replace("CA_BUNDLE", &backends.webhook.ca))?;
    context.eventually("a patch from the webhook", || contains(&context.kubectl(CREATE)?, "webhook"))?;
    contains(&context.kubectl_fails("create configmap forbidden")?, "ValidatingAdmissionPolicy 'names'")?;
    custom_resources(context)?;

    context.kubectl("delete pod hook --timeout=120s")?;
    let refused = "no endpoints available for service \"hook\"";
    context.eventually("a refusal that names the Service", || contains(&context.kubectl_fails(CREATE)?, refused))?;
    context.kubectl("wait apiservice/v1beta1.metrics.k8s.io --for=condition=Available=false --timeout=120s")?;
    context.kubectl("delete apiservice/v1beta1.metrics.k8s.io service/hook")?;
    context.kubectl_with_stdin(&["delete", "--timeout=120s", "-f", "-"], EXTENSIONS)?;
    context.kubectl(CREATE).map(drop)
}

fn custom_resources(context: &Context) -> Result<()> {
    let gadget = |length: u8| {
        let metadata = json!({"name": "a"});
        json!({"apiVersion": "example.com/v2", "kind": "Gadget", "metadata": metadata, "spec": {"length": length}})
    };
    context.eventually("a Gadget", || context.apply(&gadget(2).to_string()).map(drop))?;
    let stored = context.get("gadgets.v1.example.com a")?;
    ensure!(stored["spec"] == json!({"size": 2}), "not converted: {stored}");
    let shrunk = context.apply(&gadget(1).to_string()).err().context("the rule let a Gadget shrink")?;
    contains(&format!("{shrunk:#}"), "cannot shrink")
}

/// A webhook and an aggregated server, both behind the Service `hook`. They stop on drop.
pub struct Backends {
    webhook: Webhook,
    _metrics: Sample,
    runtime: Runtime,
}

impl Backends {
    /// Starts the servers and their pod, and registers the aggregated one. It trusts the CAs that are published now.
    pub fn start(context: &Context) -> Result<Self> {
        let ca = Ca::generate("metrics")?;
        let issued = ca.issue(IssueRequest {
            common_name: "metrics".to_owned(),
            dns_names: vec!["hook.default.svc".to_owned()],
            usage: Usage::Server,
            valid_for_days: 2,
            ..IssueRequest::default()
        })?;
        let [identity, clients] = ["metrics.pem", "front-proxy-ca.crt"].map(|name| context.cluster.folder.join(name));
        std::fs::write(&identity, issued.cert_pem + &issued.key_pem)?;
        std::fs::write(&clients, context.kubectl(GET_FRONT_PROXY_CAS)?)?;
        let runtime = Runtime::new()?;
        let (webhook, metrics) = {
            let _entered = runtime.enter();
            (Webhook::on(listen(context)?)?, Sample::on(listen(context)?, &identity, &clients)?)
        };
        let host = if context.cluster.driver == DriverName::Qemu { HOST } else { BRIDGE_ADDRESS };
        let manifest = SERVERS
            .replace("NODE", &context.cluster.nodes.last().context("a machine")?.name)
            .replace("WEBHOOK", &format!("{host}:{}", webhook.port))
            .replace("METRICS", &format!("{host}:{}", metrics.port))
            .replace("CA_BUNDLE", &BASE64_STANDARD.encode(ca.cert_pem()));
        context.apply(&manifest)?;
        Ok(Self { webhook, _metrics: metrics, runtime })
    }

    fn script(&self) -> Result<()> {
        let patch = json!([{"op": "add", "path": "/data", "value": {"by": "webhook"}}]);
        self.runtime.block_on(self.webhook.script("/mutate", json!({"patch": patch})))?;
        let rename = |from: &str, to: &str| json!([{"op": "move", "from": from, "path": to}]);
        let versions = json!({"v1": rename("/spec/length", "/spec/size"), "v2": rename("/spec/size", "/spec/length")});
        self.runtime.block_on(self.webhook.script("/convert", json!({"convert": versions})))
    }
}

/// Waits until `kubectl top` shows what the aggregated server of the [`Backends`] reports.
pub fn expect_metrics(context: &Context) -> Result<()> {
    let shown = || contains(&context.kubectl("top pods")?, "250m");
    context.eventually("metrics through the aggregator", shown).map(drop)
}

/// Listens where the pods of the cluster can reach this process.
fn listen(context: &Context) -> Result<tokio::net::TcpListener> {
    let listener = match context.cluster.driver {
        DriverName::Qemu => TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?,
        DriverName::Namespace => {
            linux::netns::run_in(&segment(&context.cluster), || TcpListener::bind((BRIDGE_ADDRESS, 0)))??
        }
    };
    listener.set_nonblocking(true)?;
    Ok(tokio::net::TcpListener::from_std(listener)?)
}

const SERVERS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: hook, labels: {app: hook}}
spec:
  nodeName: NODE
  containers:
  - name: webhook
    image: corten.local/test-web:v1
    args: [relay, "8443", "WEBHOOK"]
    ports: [{name: webhook, containerPort: 8443}]
  - name: metrics
    image: corten.local/test-web:v1
    args: [relay, "10250", "METRICS"]
    ports: [{name: metrics, containerPort: 10250}]
---
apiVersion: v1
kind: Service
metadata: {name: hook}
spec:
  selector: {app: hook}
  ports: [{name: webhook, port: 443, targetPort: webhook}, {name: metrics, port: 444, targetPort: metrics}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.metrics.k8s.io}
spec:
  group: metrics.k8s.io
  version: v1beta1
  groupPriorityMinimum: 100
  versionPriority: 100
  service: {namespace: default, name: hook, port: 444}
  caBundle: CA_BUNDLE
"#;

const EXTENSIONS: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: names}
spec:
  matchConstraints:
    resourceRules: [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [configmaps]}]
  validations: [{expression: "object.metadata.name != 'forbidden'"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: names}
spec: {policyName: names, validationActions: [Deny]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: hook}
webhooks:
- name: hook.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {service: {namespace: default, name: hook, path: /mutate}, caBundle: CA_BUNDLE}
  namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}}
  rules: [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [configmaps]}]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Gadget, plural: gadgets}
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: {service: {namespace: default, name: hook, path: /convert}, caBundle: CA_BUNDLE}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema: {type: object, properties: {spec: {type: object, properties: {size: {type: integer}}}}}
  - name: v2
    served: true
    storage: false
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              length: {type: integer, x-kubernetes-validations: [{rule: self >= oldSelf, message: cannot shrink}]}
"#;
