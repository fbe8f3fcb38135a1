//! Runs pods with containerd and runc from Debian's next release, including user namespaces, which only these support.

use anyhow::{Result, ensure};
use qemu::{down, up};

use super::pod_environment;
use crate::context::Context;

const CLUSTER: &str = "e2enext";
const PROGRAMS: &[&str] = &["usr/bin/containerd", "usr/bin/containerd-shim-runc-v2", "usr/sbin/runc"];
const WORDS: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: words}
data: {text: hello}
"#;
const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NAME}
spec:
  hostUsers: false
  securityContext: {runAsUser: 0}
  terminationGracePeriodSeconds: 0
  volumes: [{name: words, configMap: {name: words, defaultMode: 0400}}, {name: scratch, emptyDir: {}}]
  initContainers:
  - {name: first, image: "corten.local/test-web:v1", args: [write, /scratch/note, mine], volumeMounts: [{name: scratch, mountPath: /scratch}]}
  containers:
  - name: c
    image: corten.local/test-web:v1
    args: [sleep]
    volumeMounts: [{name: words, mountPath: /words}, {name: scratch, mountPath: /scratch}]
"#;
const APART: [&str; 2] = ["apart-1", "apart-2"];

/// Runs on a separate cluster.
pub fn run(context: &Context) -> Result<()> {
    down::down(CLUSTER)?;
    let mut artifacts = context.artifacts.clone();
    artifacts.replaced = image::files_of_next(&["containerd", "runc"], PROGRAMS)?;
    let cluster = up::start(CLUSTER, context.cluster.driver, 1, &artifacts)?;
    let outcome = on_it(&Context { cluster, artifacts });
    down::down(CLUSTER)?;
    outcome
}

fn on_it(next: &Context) -> Result<()> {
    next.prepare()?;
    let version = next.kubectl("get nodes -o jsonpath={.items[*].status.nodeInfo.containerRuntimeVersion}")?;
    ensure!(version.starts_with("containerd://2."), "the node has {version}");
    pod_environment::run(next)?;
    next.apply(WORDS)?;
    for pod in APART {
        next.apply(&POD.replace("NAME", pod))?;
    }
    next.kubectl("wait --for=condition=Ready pod/apart-1 pod/apart-2 --timeout=60s")?;
    let mut owners = Vec::new();
    for pod in APART {
        let read = |file: &str| next.kubectl(&format!("exec {pod} -c c -- /test-web cat {file}"));
        let map = read("/proc/self/uid_map")?;
        let numbers: Vec<u32> = map.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        ensure!(numbers.len() == 3 && numbers[0] == 0 && numbers[2] == 65_536, "{pod}: {map}");
        owners.push(numbers[1]);
        // These are readable only by their owner: root in the pod, an unprivileged user on the node.
        ensure!(read("/words/text")? == "hello" && read("/scratch/note")? == "mine", "{pod} read unexpected content");
    }
    owners.sort_unstable();
    ensure!(owners == [65_536, 131_072], "root of the pods is {owners:?} on the node");
    next.kubectl("delete pod apart-1 apart-2 --now")?;
    next.kubectl("delete configmap words")?;
    Ok(())
}
