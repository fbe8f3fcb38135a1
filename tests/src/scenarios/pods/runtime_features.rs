//! What depends on the container runtime: user namespaces, image volumes, strict groups and further handlers.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::boot::layers::{self, Site};
use crate::scenarios::config::apply::{contains, refused};
use crate::scenarios::disks::volumes::patch;
use crate::support::inspector::{self, with_inspector};

const CRUN_STATE: &str = "status";
const RUNC_STATE: &str = "state.json";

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
  - {name: image, SOURCE}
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
/// The usual `SOURCE` of [`APART`].
const PAUSE_IMAGE: &str = r#"image: {reference: "registry.k8s.io/pause:3.10.1", pullPolicy: Never}"#;
const WITH_SUB_PATH: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: part, labels: {app: runtime}}
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{name: image, image: {reference: "corten.local/parts:1", pullPolicy: Never}}]
  containers:
  - name: c
    image: corten.local/test-web:v1
    args: [sleep]
    volumeMounts: [{name: image, mountPath: /part, subPath: inner}]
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
    let is_crio = context.artifacts.crio_layer.is_some();
    let apart = APART.replace("SOURCE", if is_crio { "emptyDir: {}" } else { PAUSE_IMAGE });
    context.apply(&[WORDS.to_owned(), apart.replace("NAME", pods[0]), apart.replace("NAME", pods[1])].join("---"))?;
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
        if !is_crio {
            has_image_volume(context, pod)?;
        }
    }
    owners.sort_unstable();
    ensure!(owners == [65_536, 131_072], "root of the pods is {owners:?} on the node");
    if is_crio {
        image_volumes_on_crio(context)?;
    }
    image_sub_path(context)?;
    run_under(context, &["runc"])?;
    context.kubectl("delete pod,configmap -l app=runtime --timeout=60s").map(drop)
}

fn has_image_volume(context: &Context, pod: &str) -> Result<()> {
    let run = |words: &str| context.kubectl(&format!("exec {pod} -c c -- /test-web {words}"));
    contains(&run("stat /image/pause")?, "/image/pause 755")?;
    refused(run("write /image/new text"), "Read-only file system")
}

/// CRI-O leaves the mount of an image volume to the OCI runtime, as an overlay of directories that only the node's root
/// may enter. So the mount fails in a user namespace.
fn image_volumes_on_crio(context: &Context) -> Result<()> {
    let apart = APART.replace("SOURCE", PAUSE_IMAGE);
    let with_host_users = apart.replace("hostUsers: false", "hostUsers: true");
    context.apply(&[with_host_users.replace("NAME", "host-users"), apart.replace("NAME", "own-users")].join("---"))?;
    context.kubectl("wait --for=condition=Ready pod/host-users --timeout=120s")?;
    has_image_volume(context, "host-users")?;
    let mut state = Value::Null;
    context.eventually("an attempt to create the container", || {
        state = context.get("pod own-users")?["status"]["initContainerStatuses"][0]["state"].clone();
        ensure!(state["waiting"]["reason"] == "CreateContainerError" || state["terminated"].is_object(), "{state}");
        Ok(())
    })?;
    contains(&state.to_string(), "Permission denied")?;
    context.kubectl("delete pod host-users own-users --timeout=60s").map(drop)
}

/// A container gets only the named directory of an image volume, or else does not start.
fn image_sub_path(context: &Context) -> Result<()> {
    const IMAGE: &str = "corten.local/parts:1";
    let files = [("inner/word", "inside"), ("word", "outside")].map(|(path, text)| (path.into(), 0o644, text.into()));
    let archive = context.cluster.folder.join("parts.tar");
    std::fs::write(&archive, image::oci::of_files(context.artifacts.image.board.arch, IMAGE, "/none", &[], &files)?)?;
    context.cortenctl(&["images", "import", "--no-keep", &archive.to_string_lossy()])?;
    context.apply(WITH_SUB_PATH)?;
    let runtime = context.kubectl("get nodes -o jsonpath={.items[0].status.nodeInfo.containerRuntimeVersion}")?;
    if runtime.starts_with("containerd://2.1.") {
        context.eventually("the refusal of the subPath", || {
            let waiting = &context.get("pod part")?["status"]["containerStatuses"][0]["state"]["waiting"];
            contains(&waiting.to_string(), &runtime)
        })?;
    } else {
        context.kubectl("wait --for=condition=Ready pod/part --timeout=120s")?;
        contains(&context.kubectl("exec part -- /test-web cat /part/word")?, "inside")?;
    }
    context.kubectl("delete pod part --timeout=60s")?;
    // A pod without a grace period leaves the API before its container is gone, and until then CRI-O keeps the image.
    context.eventually("the image's removal", || context.cortenctl(&["images", "remove", IMAGE]).map(drop)).map(drop)
}

/// A step of `layer_mounts`: handlers of the configuration and of a layer come to a running machine.
pub fn handlers(machine: &Context, site: &Site, layers: &[(&str, String)]) -> Result<()> {
    start_without_class(machine, "before")?;
    let shim = "/usr/bin/containerd-shim-runc-v2";
    let runtimes = json!({"again": {"program": "/usr/sbin/runc"}, "shimmed": {"shim": shim}});
    patch(machine, &json!({"runtimes": runtimes, "defaultRuntimeHandler": "runc"}), &[])?;
    start_without_class(machine, "after")?;
    run_under(machine, &["again", "shimmed", "crun", "runc"])?;
    with_inspector(machine, || {
        let expected = [("before", CRUN_STATE), ("after", RUNC_STATE), ("crun", CRUN_STATE), ("runc", RUNC_STATE)];
        expected.into_iter().try_for_each(|(pod, file)| has_state_file(machine, pod, file))
    })?;
    machine.kubectl("delete pod -l app=runtime --timeout=60s")?;

    patch(machine, &json!({"runtimes": null, "defaultRuntimeHandler": null}), &[])?;
    let layer = site.publish("stable-crun", &layers::build(machine, "stable-crun")?)?;
    site.configure(&[layers, &[("stable-crun", layer)]].concat())?;
    machine.eventually("the layer's handler in place of the configured ones", || {
        let selector = "runtime.corten.dev/stable-crun,!runtime.corten.dev/again";
        contains(&machine.kubectl(&format!("get nodes -l {selector} -o name"))?, "node/")
    })?;
    run_under(machine, &["stable-crun"])?;
    machine.apply(&OF_CLASS.replace("NAME", "again"))?;
    machine.kubectl("wait pod/again --for=jsonpath={.status.conditions[0].reason}=Unschedulable --timeout=60s")?;
    machine.kubectl("delete pod -l app=runtime --timeout=60s").map(drop)
}

fn start_without_class(machine: &Context, name: &str) -> Result<()> {
    let manifest = OF_CLASS.replace("  runtimeClassName: NAME\n", "").replace("NAME", name);
    machine.eventually("the pod's creation", || machine.apply(&manifest).map(drop))?;
    machine.kubectl(&format!("wait --for=condition=Ready pod/{name} --timeout=180s")).map(drop)
}

/// Checks which OCI runtime has started a pod's container, by the name of the file with its state.
fn has_state_file(machine: &Context, pod: &str, file: &str) -> Result<()> {
    let id = machine.kubectl(&format!("get pod {pod} -o jsonpath={{.status.containerStatuses[0].containerID}}"))?;
    let path = format!("/proc/1/root/run/containerd/runc/k8s.io/{}/{file}", id.replace("containerd://", ""));
    inspector::run(machine, &["stat", &path]).map(drop)
}

/// Starts a pod of each RuntimeClass, and a command in it.
fn run_under(machine: &Context, classes: &[&str]) -> Result<()> {
    for class in classes {
        machine.eventually("the RuntimeClass", || machine.apply(&OF_CLASS.replace("NAME", class)).map(drop))?;
    }
    machine.kubectl("wait --for=condition=Ready pod -l app=runtime --timeout=180s")?;
    classes.iter().try_for_each(|class| machine.kubectl(&format!("exec {class} -- /test-web exit 0")).map(drop))
}
