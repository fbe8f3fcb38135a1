//! Pod lifecycle: container order, hooks, probes, restart rules and environment variables from files.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::context::{Context, condition};

const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: life}
spec:
  terminationGracePeriodSeconds: 20
  volumes: [{name: vars, emptyDir: {}}]
  initContainers:
  - name: first
    image: corten.local/test-web:v1
    args: [write, /vars/env, "COLOUR='deep blue'"]
    volumeMounts: [{name: vars, mountPath: /vars}]
  - name: side
    image: corten.local/test-web:v1
    args: [serve, --port, "8081"]
    restartPolicy: Always
    startupProbe: {httpGet: {port: 8081}, periodSeconds: 1, failureThreshold: 30}
  containers:
  - name: main
    image: corten.local/test-web:v1
    env: [{name: COLOUR, valueFrom: {fileKeyRef: {volumeName: vars, path: env, key: COLOUR}}}]
    lifecycle:
      postStart: {httpGet: {port: 8081}}
      preStop: {exec: {command: [/test-web, exit, "3"]}}
    readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}
    livenessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: polite, finalizers: [tests.corten.local/hold]}
spec:
  os: {name: linux}
  restartPolicy: Never
  containers:
  - name: c
    image: corten.local/test-web:v1
    args: [caught]
    lifecycle: {stopSignal: SIGUSR1}
---
apiVersion: v1
kind: Pod
metadata: {name: leaving}
spec:
  os: {name: linux}
  terminationGracePeriodSeconds: 10
  initContainers:
  - name: side
    image: corten.local/test-web:v1
    args: [sleep]
    restartPolicy: Always
    lifecycle: {preStop: {exec: {command: [/test-web, exit, "3"]}}}
  containers:
  - name: gate
    image: corten.local/test-web:v1
    args: [serve, --port, "8081"]
    lifecycle: {stopSignal: SIGKILL}
  - name: main
    image: corten.local/test-web:v1
    lifecycle: {preStop: {sleep: {seconds: 8}}}
    readinessProbe: {httpGet: {port: 8081}, periodSeconds: 1, failureThreshold: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: sick}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: corten.local/test-web:v1
    livenessProbe: {exec: {command: [/test-web, exit, "1"]}, periodSeconds: 1, failureThreshold: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: hung}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: corten.local/test-web:v1
    livenessProbe:
      exec: {command: [/test-web, linger, "600"]}
      timeoutSeconds: 1
      periodSeconds: 1
      failureThreshold: 1
---
apiVersion: v1
kind: Pod
metadata: {name: sick-parent}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: corten.local/test-web:v1
    livenessProbe: {exec: {command: [/test-web, abandon, "1"]}, timeoutSeconds: 200, failureThreshold: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: ready-parent}
spec:
  containers:
  - name: c
    image: corten.local/test-web:v1
    env: [{name: CODE, value: "0"}]
    readinessProbe: {exec: {command: [/test-web, abandon, $(CODE)]}, timeoutSeconds: 200}
---
apiVersion: v1
kind: Pod
metadata: {name: hook-parent}
spec:
  restartPolicy: Never
  containers:
  - name: c
    image: corten.local/test-web:v1
    lifecycle: {postStart: {exec: {command: [/test-web, abandon, "0"]}}}
---
apiVersion: v1
kind: Pod
metadata: {name: anew}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 5
  volumes: [{name: v, emptyDir: {}}]
  initContainers:
  - name: first
    image: corten.local/test-web:v1
    args: [write, /v/alive, x]
    volumeMounts: [{name: v, mountPath: /v}]
  - name: gate
    image: corten.local/test-web:v1
    args: [sleep]
    restartPolicy: Always
    startupProbe:
      {exec: {command: [/test-web, cat, /v/open]}, periodSeconds: 1, timeoutSeconds: 30, failureThreshold: 999}
    volumeMounts: [{name: v, mountPath: /v}]
  containers:
  - {name: other, image: "corten.local/test-web:v1", args: [sleep]}
  - name: source
    image: corten.local/test-web:v1
    args: [sleep]
    restartPolicy: Never
    restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [0]}}]
    livenessProbe:
      {exec: {command: [/test-web, cat, /v/alive]}, periodSeconds: 1, timeoutSeconds: 30, failureThreshold: 1}
    volumeMounts: [{name: v, mountPath: /v}]
"#;

pub fn run(context: &Context) -> Result<()> {
    context.apply(PODS)?;
    context.kubectl("wait --for=condition=Ready pod/life --timeout=300s")?;
    order(&context.get("pod life")?)?;
    let colour = context.kubectl("exec life -c main -- /test-web env COLOUR")?;
    ensure!(colour.trim() == "deep blue", "the file's variable is {colour:?}");
    // What the node lifecycle controller does to the pods of a node that is cut off for a while.
    let not_ready = r#"{"status":{"conditions":[{"type":"Ready","status":"False"}]}}"#;
    context.kubectl(&format!("patch pod life --subresource=status -p {not_ready}"))?;
    context.kubectl("wait --for=condition=Ready pod/life --timeout=100s")?;
    own_signal(context)?;
    leaving(context)?;
    for pod in ["sick", "hung", "sick-parent"] {
        let took = context.eventually("a failed liveness probe restarts the container", || {
            let status = context.get(&format!("pod {pod}"))?["status"]["containerStatuses"][0].clone();
            ensure!(status["restartCount"].as_u64() > Some(0), "{pod}: {status}");
            Ok(())
        })?;
        // Must hold even if the command's children keep its output open.
        ensure!(took < Duration::from_secs(100), "{pod} was restarted after {took:?}");
    }
    // A command that succeeds may leave a child too.
    context.kubectl("wait --for=condition=Ready pod/ready-parent pod/hook-parent --timeout=100s")?;
    context.kubectl("delete pod life sick hung sick-parent ready-parent hook-parent --timeout=60s")?;
    context.eventually("the events tell of the probes and the hook", || {
        let late = r#"Liveness probe failed: command timed out: "/test-web linger 600" timed out after 1s"#;
        for (pod, reason, text) in
            [("sick", "Unhealthy", ""), ("hung", "Unhealthy", late), ("life", "FailedPreStopHook", "")]
        {
            let selector = format!("events --field-selector=involvedObject.name={pod},reason={reason}");
            let events = context.get(&selector)?;
            let is_expected = |event: &Value| event["message"].as_str().is_some_and(|message| message.contains(text));
            ensure!(events["items"].as_array().is_some_and(|e| e.iter().any(is_expected)), "{pod}, {reason}: {events}");
        }
        Ok(())
    })?;
    restart_all(context)
}

/// The exit of one container runs the whole pod again in its sandbox, once, although the kubelet restarts halfway.
fn restart_all(context: &Context) -> Result<()> {
    let in_gate = |words: &str| context.kubectl(&format!("exec anew -c gate -- /test-web {words}")).map(drop);
    let open = || {
        context.eventually("the gate opens", || in_gate("write /v/open x"))?;
        context.kubectl("wait --for=condition=Ready pod/anew --timeout=120s")?;
        context.get("pod anew")
    };
    let before = open()?;
    in_gate("remove /v/open")?;
    in_gate("remove /v/alive")?;
    context.eventually("the main containers wait for the init containers", || {
        let status = &context.get("pod anew")?["status"];
        let (gate, other) = (&status["initContainerStatuses"][1], &status["containerStatuses"][0]);
        ensure!(
            gate["restartCount"] == 1 && other["state"]["waiting"]["reason"] == "RestartingAllContainers",
            "{status}"
        );
        // CRI-O sends SIGTERM even without a grace period, so the container may exit before it is killed.
        let code = &other["lastState"]["terminated"]["exitCode"];
        let is_stopped = *code == 137 || (*code == 0 && context.artifacts.crio_layer.is_some());
        ensure!(is_stopped && status["phase"] == "Running", "{status}");
        Ok(())
    })?;
    context.cortenctl(&["services", "restart", "kubelet"])?;
    let after = open()?;
    let counts = context.kubectl("get pod anew -o jsonpath={..restartCount}")?;
    ensure!(counts.trim() == "1 1 1 1" && after["status"]["podIP"] == before["status"]["podIP"], "{after}");
    let restarting = |pod| condition(pod, "AllContainersRestarting").context("no condition AllContainersRestarting");
    let (old, new) = (restarting(&before)?, restarting(&after)?);
    ensure!(new["status"] == "False" && new["lastTransitionTime"] != old["lastTransitionTime"], "{old}, then {new}");
    context.kubectl("delete pod anew --timeout=60s").map(drop)
}

/// Containers start in order; the sidecar starts before the main container and keeps running.
fn order(pod: &Value) -> Result<()> {
    let inits = &pod["status"]["initContainerStatuses"];
    let mains = &pod["status"]["containerStatuses"];
    let first = inits[0]["state"]["terminated"]["finishedAt"].as_str().context("the init container has not ended")?;
    let side = inits[1]["state"]["running"]["startedAt"].as_str().context("the sidecar does not run")?;
    let main = mains[0]["state"]["running"]["startedAt"].as_str().context("the main container does not run")?;
    ensure!(first <= side && side <= main, "order: {first}, {side}, {main}");
    ensure!(inits[1]["started"] == true, "the sidecar has not started: {inits}");
    Ok(())
}

/// A container receives its configured stop signal. The finalizer keeps the pod readable.
fn own_signal(context: &Context) -> Result<()> {
    context.kubectl("wait --for=condition=Ready pod/polite --timeout=60s")?;
    let status = context.get("pod polite")?["status"]["containerStatuses"][0].clone();
    ensure!(status["stopSignal"] == "SIGUSR1", "status: {status}");
    context.kubectl("delete pod/polite --wait=false")?;
    context.eventually("the container has caught its signal", || {
        let status = context.get("pod polite")?["status"]["containerStatuses"][0].clone();
        let end = &status["state"]["terminated"];
        ensure!(end["message"] == "SIGUSR1" && end["exitCode"] == 0, "status: {status}");
        Ok(())
    })?;
    let free = r#"{"metadata":{"finalizers":null}}"#;
    context.kubectl_args(&["patch", "pod", "polite", "--type=merge", "-p", free]).map(drop)
}

/// Readiness is still probed and reported while a container terminates. The sidecar keeps running, but its hook has
/// run.
fn leaving(context: &Context) -> Result<()> {
    context.kubectl("wait --for=condition=Ready pod/leaving --timeout=60s")?;
    context.kubectl("delete pod/leaving --wait=false")?;
    context.eventually("the pod that ends is not ready", || {
        let pod = context.get("pod leaving")?;
        let main = &pod["status"]["containerStatuses"][1];
        let ready = condition(&pod, "Ready").context("no condition Ready")?;
        ensure!(main["state"]["running"].is_object() && main["ready"] == false, "status: {main}");
        ensure!(ready["status"] == "False", "condition: {ready}");
        let side = &pod["status"]["initContainerStatuses"][0];
        ensure!(side["state"]["running"].is_object(), "status: {side}");
        let hooks = context.get("events --field-selector=involvedObject.name=leaving,reason=FailedPreStopHook")?;
        ensure!(hooks["items"].as_array().is_some_and(|e| !e.is_empty()), "the sidecar's hook has not run");
        Ok(())
    })?;
    Ok(())
}
