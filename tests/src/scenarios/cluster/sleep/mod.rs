//! An idle worker is drained and sleeps past its certificates, until a pod needs it. Both machines have firewalls.

mod credentials;
mod lab;
pub mod long;

use anyhow::{Result, ensure};
use qemu::kubectl::cortenctl;
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::config::apply::{contains, refused};
use crate::support::volumes::{claim, create};
use lab::{LABEL, Lab, POOL, pod};

const KEEP: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";

pub fn run(context: &Context) -> Result<()> {
    lab::run(
        context,
        "e2esleep",
        &[
            ("an annotation and a budget keep it awake", held),
            ("it is drained and sleeps", sleeps),
            ("cortenctl does not pass over it", commands),
            ("a pod that fits nowhere", hopeless),
            ("a pod wakes it, with expired certificates", wakes),
        ],
    )
}

fn held(lab: &Lab<'_>) -> Result<()> {
    let (context, control, worker) = (lab.context, &lab.context.node().name, &lab.worker.name);
    // The rest of the story shows that a control plane ignores it.
    lab.tell_to_shut_down(context.node())?;
    context.kubectl(&format!("cordon {control}"))?;
    context.apply(&deployment().to_string())?;
    runs_on(lab, "web", worker)?;
    context.kubectl(&format!("uncordon {control}"))?;
    context.kubectl("create poddisruptionbudget web --selector=app=web --min-available=1")?;
    context.kubectl(&format!("annotate node {worker} {KEEP}=true"))?;
    context.apply(POOL)?;
    lab.shows("get machines", "ScaleDownDisabled")?;
    context.kubectl(&format!("annotate node {worker} {KEEP}-"))?;
    lab.shows("get machines", "NotEnoughPdb")?;
    lab.shows(&format!("get machine {worker} -o jsonpath={{.status.autoscaler.message}}"), "default/web-")
}

fn sleeps(lab: &Lab<'_>) -> Result<()> {
    lab.shows(&format!("taint node {} example.com/kept=:PreferNoSchedule", lab.worker.name), "tainted")?;
    lab.context.kubectl("delete poddisruptionbudget web")?;
    lab.sleeps()?;
    // Its next Node has the taint from its first moment.
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": lab.worker.name}}).to_string();
    let create = ["create", "--dry-run=server", "-o", "json", "-f", "-"];
    contains(&lab.context.kubectl_with_stdin(&create, &node)?, "example.com/kept")?;
    runs_on(lab, "web", &lab.context.node().name)?;
    lab.shows("get events --field-selector reason=ScaleDown", "pod/web-")
}

fn commands(lab: &Lab<'_>) -> Result<()> {
    let context = lab.context;
    let advice = format!("cannot take part: {}; power them on", lab.worker.name);
    let endpoint = context.node().machine_endpoint();
    for command in ["upgrade --cluster --image oci://example.invalid/corten", "rotate-ca --until trust"] {
        let words = format!("-e {endpoint} {command} --dry-run");
        refused(context.cortenctl(&Vec::from_iter(words.split(' '))), &advice)?;
    }
    let patch = ["-n", &endpoint, "patch", "--dry-run", "-p", "cluster: {gateway: {enabled: true}}"];
    // The warning is given up after a few seconds.
    lab.wait("the warning of a patch", || {
        let output = cortenctl(&context.cluster, &context.artifacts.cortenctl()).args(patch).output()?;
        contains(&String::from_utf8_lossy(&output.stderr), &advice)
    })
}

fn hopeless(lab: &Lab<'_>) -> Result<()> {
    let mut huge = pod("huge");
    huge["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "10000"}});
    create(lab.context, &[huge])?;
    lab.shows("get events --field-selector reason=NotTriggerScaleUp,involvedObject.name=huge", "Insufficient cpu")?;
    ensure!(lab.bmc.orders().is_empty(), "the BMC was told {:?}", lab.bmc.orders());
    lab.sleeps()
}

fn wakes(lab: &Lab<'_>) -> Result<()> {
    let (context, worker) = (lab.context, &lab.worker.name);
    credentials::expire(lab)?;
    credentials::delete_token(lab)?;
    // It takes the sleeper's pod range, as the lowest that is free.
    let newcomer = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "newcomer"}});
    create(context, &[newcomer, claim("data", Some("local-directory"), "16Mi")])?;
    lab.shows("get node newcomer -o jsonpath={.spec.podCIDR}", "/")?;
    let mut db = pod("db");
    db["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    db["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    lab.wake_with(&db)?;
    runs_on(lab, "db", worker)?;
    lab.shows("get events --field-selector reason=TriggeredScaleUp", "pod/db")?;
    lab.shows("get machines", "LocalVolume")?;

    let node = context.get(&format!("node {worker}"))?;
    ensure!(node["spec"]["podCIDR"] != lab.first_node["spec"]["podCIDR"], "the story needs another pod range");
    ensure!(node["metadata"]["labels"][LABEL].is_string(), "the label is lost: {node}");
    for kind in ["csinode", "storagenode"] {
        let owner = format!("get {kind} {worker} -o jsonpath={{.metadata.ownerReferences[0].uid}}");
        lab.shows(&owner, node["metadata"]["uid"].as_str().unwrap_or("no UID"))?;
    }
    let address = context.kubectl("get pod db -o jsonpath={.status.podIP}")?;
    lab.shows(&format!("exec deployment/web -- /test-web get http://{address}:8080/"), "db")?;
    context.kubectl("exec db -- /test-web write /data/proof awake")?;
    ensure!(lab.bmc.orders() == ["on"], "the BMC was told {:?}", lab.bmc.orders());
    Ok(())
}

fn runs_on(lab: &Lab<'_>, app: &str, node: &str) -> Result<()> {
    let format = "{.items[0].spec.nodeName}={.items[0].status.phase}";
    lab.shows(&format!("get pods -l app={app} -o jsonpath={format}"), &format!("{node}=Running"))
}

fn deployment() -> Value {
    let spec = json!({
        "tolerations": [{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}],
        "containers": pod("web")["spec"]["containers"],
    });
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": {
        "selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": spec},
    }})
}
