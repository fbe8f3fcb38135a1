//! Pods that cannot run must be reported with upstream's reasons and messages.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::context::Context;

/// The expected report of a failure.
enum Expected {
    /// A container waits: reason and message.
    Waits(&'static str, &'static str),
    /// The pod failed or was rejected: reason and message.
    Failed(&'static str, &'static str),
    /// The pod waits without saying why: reason and message of an event about it.
    Event(&'static str, &'static str),
    /// A container has ended: reason and message.
    Ended(&'static str, &'static str),
}
use Expected::{Ended, Event, Failed, Waits};

/// Name, extra pod fields, extra container fields and the expected report.
type Case = (&'static str, &'static str, &'static str, Expected);

const CASES: &[Case] = &[
    (
        "no-image",
        "",
        "image: corten.local/none:v1, imagePullPolicy: Never",
        Waits("ErrImageNeverPull", "is not present with pull policy of Never"),
    ),
    (
        "bad-image",
        "",
        r#"image: "corten.local/Bad:v1""#,
        Waits("InvalidImageName", "repository name (Bad) must be lowercase"),
    ),
    (
        "no-config-map",
        "",
        "envFrom: [{configMapRef: {name: none}}]",
        Waits("CreateContainerConfigError", r#"configmap "none" not found"#),
    ),
    (
        "no-key",
        "",
        "env: [{name: A, valueFrom: {configMapKeyRef: {name: kube-root-ca.crt, key: none}}}]",
        Waits("CreateContainerConfigError", "couldn't find key none in ConfigMap default/kube-root-ca.crt"),
    ),
    (
        "root",
        "securityContext: {runAsUser: 0, runAsNonRoot: true}",
        "",
        Waits("CreateContainerConfigError", "container's runAsUser breaks non-root policy (pod: "),
    ),
    (
        "leaves-volume",
        "volumes: [{name: v, emptyDir: {}}]",
        r#"env: [{name: X, value: ".."}], volumeMounts: [{name: v, mountPath: /v, subPathExpr: $(X)/a}]"#,
        Waits("CreateContainerConfigError", "unable to provision SubPath `../a`: must not contain '..'"),
    ),
    (
        "no-variable",
        "volumes: [{name: v, emptyDir: {}}]",
        "volumeMounts: [{name: v, mountPath: /v, subPathExpr: $(NONE)/a}]",
        Waits("CreateContainerConfigError", r#"missing value for "NONE""#),
    ),
    (
        "no-profile",
        "",
        "securityContext: {seccompProfile: {type: Localhost, localhostProfile: none.json}}",
        Waits("CreateContainerError", "/var/lib/kubelet/seccomp/none.json"),
    ),
    ("no-program", "restartPolicy: Never", "command: [/none]", Ended("StartError", "such file or directory")),
    (
        "sysctl",
        "securityContext: {sysctls: [{name: kernel.msgmax, value: '1'}]}",
        "",
        Failed("SysctlForbidden", r#"forbidden sysctl: "kernel.msgmax" not allowlisted"#),
    ),
    (
        "port",
        "nodeName: NODE",
        "ports: [{containerPort: 1, hostPort: 7776}, {containerPort: 2, hostPort: 7777}]",
        Failed(
            "NodePorts",
            "Pod was rejected: Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports",
        ),
    ),
    (
        "windows",
        "nodeName: NODE\n  os: {name: windows}",
        "",
        Failed("PodOSNotSupported", "Pod was rejected: Failed to admit pod as the OS field doesn't match node OS"),
    ),
    (
        "hungry",
        "nodeName: NODE\n  nodeSelector: {none: none}",
        "resources: {requests: {cpu: 9k, memory: 9Pi}}",
        Failed("OutOfcpu", "Pod was rejected: Node didn't have enough resource: cpu, requested: 9000000, used: "),
    ),
    (
        "late",
        "activeDeadlineSeconds: 1",
        "",
        Failed("DeadlineExceeded", "Pod was active on the node longer than the specified deadline"),
    ),
    (
        "no-volume-image",
        "volumes: [{name: v, image: {reference: corten.local/none:v1, pullPolicy: Never}}]",
        "volumeMounts: [{name: v, mountPath: /v}]",
        Waits("ErrImageNeverPull", r#""corten.local/none:v1" is not present with pull policy of Never"#),
    ),
    (
        "no-image-folder",
        "volumes: [{name: v, image: {reference: corten.local/test-web:v1}}]",
        "volumeMounts: [{name: v, mountPath: /v, subPath: absent-folder}]",
        // The kubelet's refusal or, from containerd 2.2 on, the runtime's.
        Event("Failed", "absent-folder"),
    ),
    (
        "no-initiator",
        "volumes: [{name: v, iscsi: {targetPortal: 192.0.2.1, iqn: iqn.2001-04.com.example:a, lun: 0}}]",
        "",
        Event(
            "FailedMount",
            r#"MountVolume.SetUp failed for volume "v" : volume type iscsi: this node has no iSCSI initiator"#,
        ),
    ),
    (
        "no-server",
        "volumes: [{name: v, nfs: {server: none.invalid, path: /}}]",
        "",
        Event(
            "FailedMount",
            r#"MountVolume.SetUp failed for volume "v" : mounting none.invalid:/ failed: failed to lookup address information"#,
        ),
    ),
    (
        "no-file",
        "volumes: [{name: v, hostPath: {path: /etc/none, type: File}}]",
        "volumeMounts: [{name: v, mountPath: /v}]",
        Event(
            "FailedMount",
            r#"MountVolume.SetUp failed for volume "v" : hostPath type check failed: /etc/none is not a file"#,
        ),
    ),
    (
        "read-only-root",
        "volumes: [{name: v, hostPath: {path: /tank/films}}]",
        "volumeMounts: [{name: v, mountPath: /v}]",
        Event(
            "FailedMount",
            "/tank/films cannot be created on a read-only filesystem; use a writable path, such as /srv/films",
        ),
    ),
    (
        "mounted-device",
        "volumes: [{name: v, persistentVolumeClaim: {claimName: verdict-block}}]",
        "volumeMounts: [{name: v, mountPath: /v}]",
        Event("FailedMount", "volume v has volumeMode Block, but is specified in volumeMounts"),
    ),
    (
        "not-a-device",
        "volumes: [{name: v, persistentVolumeClaim: {claimName: verdict-filesystem}}]",
        "volumeDevices: [{name: v, devicePath: /dev/v}]",
        Event("FailedMount", "volume v has volumeMode Filesystem, but is specified in volumeDevices"),
    ),
];

/// Occupies the host port that another pod requests.
const HOLDER: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: holder, labels: {app: verdict}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: "corten.local/test-web:v1", ports: [{containerPort: 2, hostPort: 7777}]}]
"#;

pub fn run(context: &Context) -> Result<()> {
    context.apply(HOLDER)?;
    context.apply(&["Block", "Filesystem"].map(claim_with_volume).join("\n---\n"))?;
    context.kubectl("wait --for=condition=Ready pod/holder --timeout=60s")?;
    let all: Vec<String> = CASES.iter().map(|case| manifest(case, &context.node().name)).collect();
    context.apply(&all.join("---\n"))?;
    for (name, _, _, expected) in CASES {
        // CRI-O already misses the program when it creates the container.
        let on_crio = Waits("CreateContainerError", "`/none` not found");
        let expected =
            if *name == "no-program" && context.artifacts.crio_layer.is_some() { &on_crio } else { expected };
        context.eventually(&format!("the expected failure of {name}"), || check(context, name, expected))?;
    }
    bad_bandwidth(context)?;
    successor_of_deleted_pod(context)?;
    failures_are_counted(context)?;
    context.kubectl("delete pod -l app=verdict --timeout=60s")?;
    context.kubectl("delete pvc,pv -l app=verdict --timeout=60s").map(drop)
}

/// Builds the manifests of a claim with this `volumeMode` and of its volume, which is never set up.
fn claim_with_volume(mode: &str) -> String {
    let name = format!("verdict-{}", mode.to_lowercase());
    let metadata = format!("metadata: {{name: {name}, labels: {{app: verdict}}}}");
    let common = format!("volumeMode: {mode}, accessModes: [ReadWriteOnce], storageClassName: ''");
    format!(
        "apiVersion: v1\nkind: PersistentVolume\n{metadata}\n\
         spec: {{{common}, capacity: {{storage: 1Mi}}, hostPath: {{path: /var/tmp/{name}}}}}\n---\n\
         apiVersion: v1\nkind: PersistentVolumeClaim\n{metadata}\n\
         spec: {{{common}, resources: {{requests: {{storage: 1Mi}}}}, volumeName: {name}}}"
    )
}

/// The kubelet's metrics show the sandboxes and containers that it has tried to start, and why it has failed.
fn failures_are_counted(context: &Context) -> Result<()> {
    let page = context.kubectl(&format!("get --raw /api/v1/nodes/{}/proxy/metrics", context.node().name))?;
    let samples: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("kubelet_started_")).collect();
    for series in [
        "pods_total",
        "pods_errors_total",
        r#"containers_total{container_type="container"}"#,
        r#"containers_errors_total{code="ErrImageNeverPull",container_type="container"}"#,
        r#"containers_errors_total{code="CreateContainerConfigError",container_type="container"}"#,
    ] {
        let value = samples.iter().find_map(|sample| sample.strip_prefix(series));
        ensure!(value.is_some_and(|value| value.trim() != "0"), "no kubelet_started_{series} among {samples:?}");
    }
    Ok(())
}

/// The runtime leaves each failed sandbox behind, and the events of its removal must not bring the next attempt
/// forward. The pod's Event names the annotation, and the pod starts once that is corrected.
fn bad_bandwidth(context: &Context) -> Result<()> {
    let key = "kubernetes.io/egress-bandwidth";
    let image = "corten.local/test-web:v1";
    context.kubectl(&format!("run limited --image={image} -l app=verdict --annotations={key}=10Mbps"))?;
    let waited = context.eventually("five attempts", || {
        let attempts =
            context.cortenctl(&["logs", "kubelet", "--tail", "500"])?.matches("retrying pod=limited_").count();
        ensure!(attempts >= 5, "there were {attempts}");
        Ok(())
    })?;
    ensure!(waited > Duration::from_secs(5), "five attempts within {waited:?}");
    let expected = Event("FailedCreatePodSandBox", r#"metadata.annotations[kubernetes.io/egress-bandwidth]: "10Mbps""#);
    check(context, "limited", &expected)?;
    context.kubectl(&format!("annotate pod limited --overwrite {key}=10M"))?;
    context.kubectl("wait --for=condition=Ready pod/limited --timeout=120s").map(drop)
}

/// A pod that is deleted by force still has its host port for a moment. Its successor must wait, and not be rejected.
fn successor_of_deleted_pod(context: &Context) -> Result<()> {
    let pod = |arguments: &[&str]| {
        let ports = json!([{"containerPort": 80, "hostPort": 18093}]);
        let container = json!({"name": "c", "image": "corten.local/test-web:v1", "args": arguments, "ports": ports});
        let spec =
            json!({"nodeName": context.node().name, "terminationGracePeriodSeconds": 3, "containers": [container]});
        let metadata = json!({"name": "successor", "labels": {"app": "verdict"}});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string()
    };
    context.apply(&pod(&["stubborn"]))?;
    context.kubectl("wait --for=condition=Ready pod/successor --timeout=60s")?;
    let replace = ["replace", "--force", "--grace-period=0", "-f", "-"];
    context.kubectl_with_stdin(&replace, &pod(&["sleep"]))?;
    context.kubectl("wait --for=condition=Ready pod/successor --timeout=120s").map(drop)
}

/// Builds a case's manifest. Its container fields replace the defaults, since duplicate keys are not allowed.
fn manifest((name, pod, container, _): &Case, node: &str) -> String {
    let image = if container.contains("image:") { "" } else { r#", image: "corten.local/test-web:v1""# };
    let comma = if container.is_empty() { "" } else { ", " };
    let pod = pod.replace("NODE", node);
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: verdict}}}}\nspec:\n  \
         terminationGracePeriodSeconds: 0\n  containers: [{{name: c{image}{comma}{container}}}]\n{}\n",
        if pod.is_empty() { pod } else { format!("  {pod}") }
    )
}

fn check(context: &Context, name: &str, expected: &Expected) -> Result<()> {
    let status = context.get(&format!("pod {name}"))?["status"].clone();
    let state = &status["containerStatuses"][0]["state"];
    let (found, reason, message) = match expected {
        Waits(reason, message) => (state["waiting"].clone(), reason, message),
        Ended(reason, message) => (state["terminated"].clone(), reason, message),
        Failed(reason, message) => (json!({"reason": status["reason"], "message": status["message"]}), reason, message),
        Event(reason, message) => {
            let events = context.get(&format!("events --field-selector=involvedObject.name={name},reason={reason}"))?;
            // A passing failure may have caused an earlier event with the same reason.
            let events = events["items"].as_array().context("no list of events")?;
            let matching = events.iter().find(|event| event["message"].as_str().is_some_and(|m| m.contains(message)));
            (matching.or(events.first()).cloned().context("no such event")?, reason, message)
        }
    };
    let text = |key: &str| found[key].as_str().unwrap_or_default().to_owned();
    ensure!(text("reason") == **reason && text("message").contains(message), "{found}, the pod's status: {status}");
    ensure!(!matches!(expected, Failed(..)) || status["phase"] == "Failed", "the pod's status: {status}");
    Ok(())
}
