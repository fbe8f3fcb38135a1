//! What depends on the container runtime: user namespaces, image volumes, strict groups and further handlers.

use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::{Hardware, up};
use serde_json::json;

use crate::context::Context;
use crate::scenarios::boot::layers::Site;
use crate::scenarios::config::apply::{contains, refused};
use crate::scenarios::disks::volumes::patch;
use crate::support::inspector::{self, with_inspector};

const WORDS: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: words, labels: {app: runtime}}
data: {text: hello}
"#;
/// Both containers mount the image, which the runtime mounts only once.
const APART: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NAME, labels: {app: runtime}}
spec:
  hostUsers: false
  securityContext: {runAsUser: 0, supplementalGroupsPolicy: Strict}
  terminationGracePeriodSeconds: 0
  volumes:
  - {name: words, configMap: {name: words, defaultMode: 0400}}
  - {name: scratch, emptyDir: {}}
  - {name: image, image: {reference: "registry.k8s.io/pause:3.10.1", pullPolicy: Never}}
  initContainers:
  - name: first
    image: corten.local/test-web:v1
    args: [write, /scratch/note, mine]
    volumeMounts: [{name: scratch, mountPath: /scratch}, {name: image, mountPath: /image}]
  containers:
  - name: c
    image: corten.local/test-web:v1
    args: [sleep]
    volumeMounts: [{name: words, mountPath: /words}, {name: scratch, mountPath: /scratch}, {name: image, mountPath: /image}]
"#;
const OF_CLASS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NAME, labels: {app: runtime}}
spec:
  runtimeClassName: NAME
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: "corten.local/test-web:v1", args: [sleep]}]
"#;

/// A step of `pod_environment`.
pub(super) fn in_pods(context: &Context) -> Result<()> {
    let pods = ["apart-1", "apart-2"];
    context.apply(&[WORDS.to_owned(), APART.replace("NAME", pods[0]), APART.replace("NAME", pods[1])].join("---"))?;
    context.kubectl("wait --for=condition=Ready pod -l app=runtime --timeout=120s")?;
    let mut owners = Vec::new();
    for pod in pods {
        let run = |words: &str| context.kubectl(&format!("exec {pod} -c c -- /test-web {words}"));
        let map = run("cat /proc/self/uid_map")?;
        let numbers: Vec<u32> = map.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        ensure!(numbers.len() == 3 && numbers[0] == 0 && numbers[2] == 65_536, "{pod}: {map}");
        owners.push(numbers[1]);
        // These are readable only by their owner: root in the pod, an unprivileged user on the node.
        contains(&run("cat /words/text /scratch/note")?, "hellomine")?;
        contains(&run("stat /image/pause")?, "/image/pause 755")?;
        refused(run("write /image/new text"), "Read-only file system")?;
    }
    owners.sort_unstable();
    ensure!(owners == [65_536, 131_072], "root of the pods is {owners:?} on the node");
    context.kubectl("delete pod,configmap -l app=runtime --timeout=60s").map(drop)
}

/// A step of `layer_mounts`: handlers of the configuration and of a layer come to a running machine.
pub fn handlers(machine: &Context, site: &Site, layers: &[(&str, String)]) -> Result<()> {
    let shim = "/usr/bin/containerd-shim-runc-v2";
    patch(machine, &json!({"runtimes": {"again": {"program": "/usr/sbin/runc"}, "shimmed": {"shim": shim}}}), &[])?;
    run_under(machine, &["again", "shimmed"])?;
    machine.kubectl("delete pod -l app=runtime --timeout=60s")?;

    patch(machine, &json!({"runtimes": null}), &[])?;
    site.configure(&[layers, &[("crun", site.publish("crun", &crun_layer(machine)?)?)]].concat())?;
    machine.eventually("crun in place of the others", || {
        // containerd knows a handler's features only if it could run its program.
        let features = "{.items[0].status.runtimeHandlers[?(@.name=='crun')].features.userNamespaces}";
        contains(&machine.kubectl(&format!("get nodes -o jsonpath={features}"))?, "true")?;
        machine.kubectl("get runtimeclass crun")?;
        contains(&machine.kubectl("get nodes -l runtime.corten.dev/crun,!runtime.corten.dev/again -o name")?, "node/")
    })?;
    machine.apply(&OF_CLASS.replace("NAME", "again"))?;
    machine.kubectl("wait pod/again --for=jsonpath={.status.conditions[0].reason}=Unschedulable --timeout=60s")?;
    machine.kubectl("delete pod again").map(drop)
}

/// Runs a pod with the shipped recipe's handler.
pub fn crun(context: &Context) -> Result<()> {
    context.on_machine("e2ecrun", &Hardware::default(), |machine| {
        let layer = crun_layer(machine)?;
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        machine.prepare()?;
        let site = Site::open(machine)?;
        site.configure(&[("crun", site.publish("crun", &layer)?)])?;
        run_under(machine, &["crun"])?;
        let id = machine.kubectl("get pod crun -o jsonpath={.status.containerStatuses[0].containerID}")?;
        // runc calls this file state.json.
        let state = format!("/proc/1/root/run/containerd/runc/k8s.io/{}/status", id.replace("containerd://", ""));
        with_inspector(machine, || inspector::run(machine, &["stat", &state]).map(drop))
    })
}

fn crun_layer(machine: &Context) -> Result<Vec<u8>> {
    let request = image::Request { board: machine.artifacts.image.board.name.clone(), ..Default::default() };
    Ok(std::fs::read(image::build_layer(&request, &image::workspace_root().join("layers/crun.toml"))?)?)
}

/// Starts a pod of each RuntimeClass, and a command in it.
fn run_under(machine: &Context, classes: &[&str]) -> Result<()> {
    for class in classes {
        machine.eventually("the RuntimeClass", || machine.apply(&OF_CLASS.replace("NAME", class)).map(drop))?;
    }
    machine.kubectl("wait --for=condition=Ready pod -l app=runtime --timeout=180s")?;
    classes.iter().try_for_each(|class| machine.kubectl(&format!("exec {class} -- /test-web exit 0")).map(drop))
}
