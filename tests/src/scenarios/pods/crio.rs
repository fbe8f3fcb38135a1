//! What is particular to a machine with CRI-O: imported images, registries, restarts, and the change of the runtime.
//! The flag `--cri-o` also runs the other scenarios on such machines.

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use qemu::drivers::namespace::BRIDGE_ADDRESS;
use qemu::{Node, up};
use serde_json::{Value, json};

use super::pull_secrets::registries::{HOSTS, Registries};
use crate::context::Context;
use crate::scenarios::config::apply::{contains, refused};
use crate::support::docker_save;

const TEST_WEB: &str = "corten.local/test-web:v1";
/// The image of the pod `lasting`. The registries serve [`TEST_WEB`] under another name, and once a pod has pulled
/// that, the kubelet demands a pull for the other names of the same image ID too (KEP-2535).
const SAVED: &str = "localhost:5000/saved:1";
const NOT_KEPT: &str = "corten.local/not-kept:1";
const CRIO_STORAGE: &str = "lib/crio/storage";
const CONTAINERD_PODS: &str = "lib/containerd/io.containerd.grpc.v1.cri/sandboxes";

pub fn run(context: &Context) -> Result<()> {
    ensure!(context.artifacts.crio_layer.is_some(), "name the directory of CRI-O's programs with --cri-o");
    context.on_cluster("e2ecrio", 2.into(), |context| {
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        let worker = Worker { context, node: context.cluster.nodes.last().context("a second machine")? };
        let steps = [Worker::imports, Worker::registries, Worker::restart, Worker::power_cut, Worker::other_runtime];
        let logs = || ["crio", "machined"].map(|name| worker.cortenctl(&["logs", name, "--tail", "30"]));
        steps.iter().try_for_each(|step| step(&worker)).inspect_err(|_| {
            logs().iter().flatten().for_each(|log| println!("{log}"));
        })
    })
}

struct Worker<'a> {
    context: &'a Context,
    node: &'a Node,
}

impl Worker<'_> {
    fn imports(&self) -> Result<()> {
        println!("  images that are imported on the control plane, or not kept, or removed");
        let context = self.context;
        let on_control_plane = |args: &[&str]| context.cortenctl_on(context.node(), args);
        let test_web = &context.artifacts.image.test_web;
        let saved = |name: &str| {
            let file = context.cluster.folder.join("saved.tar");
            docker_save::convert(test_web, name, &file).map(|()| file.display().to_string())
        };
        self.has_runtime("cri-o://")?;
        self.cortenctl(&["images", "import", "--no-keep", &saved(NOT_KEPT)?])?;
        ensure!(self.is_pinned(NOT_KEPT)? == Some(false), "{NOT_KEPT} is missing or pinned");
        self.cortenctl(&["images", "remove", NOT_KEPT])?;
        on_control_plane(&["images", "import", &test_web.display().to_string(), &saved(SAVED)?])?;
        self.wait_for_images(&[("registry.k8s.io/pause:3.10.1", Some(true)), (TEST_WEB, Some(true))])?;
        self.wait_for_images(&[(SAVED, Some(true)), (NOT_KEPT, None)])?;
        // CRI-O removes no image that a container has, so the pod comes last.
        on_control_plane(&["images", "remove", SAVED])?;
        self.wait_for_images(&[(SAVED, None)])?;
        on_control_plane(&["images", "import", &saved(SAVED)?])?;
        self.wait_for_images(&[(SAVED, Some(true))])?;
        self.start("saved", SAVED, "Never")?;
        refused(self.cortenctl(&["images", "remove", SAVED]), "in use")?;
        context.kubectl("delete pod saved").map(drop)
    }

    fn registries(&self) -> Result<()> {
        println!("  mirrors with a private CA and credentials");
        let registries = Registries::start(self.context)?;
        let host = |auth: Value| json!({"tls": {"ca": STANDARD.encode(registries.ca.cert_pem())}, "auth": auth});
        let config = json!({
            "machine.test": host(json!({"username": "user", "password": "right"})),
            "stale.test": host(json!({"username": "user", "password": "wrong"})),
            "private.test": host(Value::Null),
        });
        let mirrors = json!({
            "docker.io": {"endpoints": ["https://stale.test", "https://machine.test"], "skipFallback": true},
            "team.test": {"endpoints": ["https://machine.test/v2/team"], "overridePath": true, "skipFallback": true},
            // The mirror lacks the image. The registry has it, and would accept the mirror's credentials.
            "private.test": {"endpoints": ["https://machine.test/v2/empty"], "overridePath": true},
        });
        let network = json!({"extraHostEntries": [{"ip": BRIDGE_ADDRESS, "aliases": HOSTS}]});
        self.patch(&json!({"registries": {"config": config, "mirrors": mirrors}, "network": network}), "no-reboot")?;
        self.start("short-name", "team/web", "Always")?;
        self.context.eventually("a pull", || self.cortenctl(&["images", "pull", "team.test/web"]).map(drop))?;
        refused(self.cortenctl(&["images", "pull", "private.test/team/web"]), "authentication required")?;
        let peers = json!({"registries": {"peers": {"enabled": true}}});
        refused(self.patch(&peers, "no-reboot"), "machine.registries.peers.enabled")?;
        self.context.kubectl("delete pod short-name").map(drop)
    }

    fn restart(&self) -> Result<()> {
        println!("  a pod outlasts a stop of CRI-O");
        let context = self.context;
        self.start("lasting", SAVED, "Never")?;
        let identity = || context.kubectl("get pod lasting -o jsonpath={.status.podIP}{..containerID}");
        let before = identity()?;
        self.cortenctl(&["services", "stop", "crio"])?;
        context.eventually("a failed check", || contains(&context.health_check(self.node, "services"), "crio was"))?;
        self.cortenctl(&["services", "start", "crio"])?;
        self.wait_for_exec()?;
        ensure!(identity()? == before, "it was {before}, and is {}", identity()?);
        Ok(())
    }

    fn power_cut(&self) -> Result<()> {
        println!("  pulled images outlast a shutdown, and only imported ones a power cut");
        self.reboot()?;
        // This is another name of `TEST_WEB`, and CRI-O pins an image with all its names.
        self.wait_for_images(&[("team.test/web:latest", Some(true))])?;
        self.context.driver().power_off(&self.context.cluster, self.node)?;
        self.power_on()?;
        self.wait_for_images(&[("team.test/web:latest", None), (TEST_WEB, Some(true))])
    }

    fn other_runtime(&self) -> Result<()> {
        println!("  to containerd and back");
        refused(self.patch(&json!({"runtime": "containerd"}), "no-reboot"), "machine.runtime")?;
        self.patch(&json!({"runtime": "containerd"}), "staged")?;
        self.reboot()?;
        self.has_runtime("containerd://")?;
        ensure!(!self.on_disk(CRIO_STORAGE).exists(), "CRI-O's storage is left");
        let pods_of_containerd = || anyhow::Ok(fs::read_dir(self.on_disk(CONTAINERD_PODS))?.count());
        ensure!(pods_of_containerd()? > 0, "containerd has no pod");
        self.patch(&json!({"runtime": "cri-o"}), "staged")?;
        self.reboot()?;
        self.has_runtime("cri-o://")?;
        let removed = self.context.eventually("the removal of containerd's pods", || {
            ensure!(pods_of_containerd()? == 0, "some are left");
            Ok(())
        });
        removed.map(drop)
    }

    fn cortenctl(&self, args: &[&str]) -> Result<String> {
        self.context.cortenctl_on(self.node, args)
    }

    fn patch(&self, machine: &Value, mode: &str) -> Result<String> {
        self.cortenctl(&["patch", "--mode", mode, "--patch", &json!({"machine": machine}).to_string()])
    }

    fn on_disk(&self, path: &str) -> PathBuf {
        self.context.cluster.folder.join(format!("{}.var", self.node.name)).join(path)
    }

    fn has_runtime(&self, prefix: &str) -> Result<()> {
        let query = format!("get node {} -o jsonpath={{.status.nodeInfo.containerRuntimeVersion}}", self.node.name);
        self.context.eventually(prefix, || contains(&self.context.kubectl(&query)?, prefix)).map(drop)
    }

    /// Returns `None` if the runtime has no image of this name.
    fn is_pinned(&self, name: &str) -> Result<Option<bool>> {
        let rows: Vec<Value> = serde_json::from_str(&self.cortenctl(&["images", "-o", "json"])?)?;
        Ok(rows.iter().find(|row| row.to_string().contains(name)).map(|row| row["pinned"] == "yes"))
    }

    fn wait_for_images(&self, expected: &[(&str, Option<bool>)]) -> Result<()> {
        let check = |(name, pinned): &(&str, Option<bool>)| {
            let found = self.is_pinned(name)?;
            ensure!(found == *pinned, "{name}: pinned is {found:?}");
            Ok(())
        };
        self.context.eventually("the worker's images", || expected.iter().try_for_each(check)).map(drop)
    }

    fn start(&self, name: &str, image: &str, policy: &str) -> Result<()> {
        let container = json!({"name": "c", "image": image, "imagePullPolicy": policy, "args": ["sleep"]});
        let spec = json!({"nodeName": self.node.name, "terminationGracePeriodSeconds": 0, "containers": [container]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string();
        self.context.eventually("the pod's creation", || self.context.apply(&pod).map(drop))?;
        let ready = self.context.kubectl(&format!("wait --for=condition=Ready pod/{name} --timeout=120s"));
        ready.map(drop).with_context(|| self.context.kubectl("get events").unwrap_or_default())
    }

    fn wait_for_exec(&self) -> Result<()> {
        let exec = || self.context.kubectl("exec lasting -- /test-web exit 0").map(drop);
        self.context.eventually("a command in the pod", exec).map(drop)
    }

    fn reboot(&self) -> Result<()> {
        let context = self.context;
        self.cortenctl(&["shutdown"])?;
        context.eventually("the shutdown", || {
            ensure!(!context.driver().is_on(&context.cluster, self.node), "the machine is on");
            Ok(())
        })?;
        // A shutdown fails the pods of the node.
        context.kubectl("delete pod lasting --force --ignore-not-found")?;
        self.power_on()
    }

    /// Returns once the pod `lasting` runs.
    fn power_on(&self) -> Result<()> {
        self.context.driver().power_on(&self.context.cluster, self.node, &self.context.artifacts)?;
        self.start("lasting", SAVED, "Never")?;
        self.wait_for_exec()
    }
}
