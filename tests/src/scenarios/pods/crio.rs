//! What is particular to a machine with CRI-O: imported images, registries, restarts, the memory of a pod, and the
//! change of the runtime. The flag `--cri-o` also runs the other scenarios on such machines.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use qemu::{Hardware, up};
use serde_json::{Value, json};

use super::pull_secrets::registries::{HOSTS, Registries};
use crate::context::Context;
use crate::report;
use crate::scenarios::config::apply::{contains, refused};
use crate::scenarios::disks::volumes::patch;
use crate::support::docker_save;
use crate::support::inspector::{self, with_inspector};

const TEST_WEB: &str = "corten.local/test-web:v1";
const SAVED: &str = "localhost:5000/saved:1";
const NOT_KEPT: &str = "corten.local/not-kept:1";
/// The registries serve [`TEST_WEB`] under this name.
const PULLED: &str = "team.test/web:latest";
const CONTAINERD_PODS: &str = "state var/lib/containerd/io.containerd.grpc.v1.cri/";
/// The number of pods whose memory is measured.
const CROWD: u32 = 40;
/// The services whose memory belongs to the control plane rather than to the node.
const CONTROL_PLANE: [&str; 5] = ["store", "kube-apiserver", "kube-controller", "kube-scheduler", "metal-controlle"];

pub fn run(context: &Context) -> Result<()> {
    ensure!(context.artifacts.crio_layer.is_some(), "name the directory of CRI-O's programs with --cri-o");
    context.on_machine("e2ecrio", &Hardware::default(), |context| {
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        context.prepare()?;
        let machine = Machine { context, registries: Registries::start(context)? };
        let steps = [
            Machine::imports,
            Machine::memory,
            Machine::mirrors,
            Machine::restart,
            Machine::power_cut,
            Machine::other_runtime,
            Machine::short_name,
        ];
        let logs = || ["crio", "machined"].map(|name| context.cortenctl(&["logs", name, "--tail", "30"]));
        steps.iter().try_for_each(|step| step(&machine)).inspect_err(|_| {
            logs().iter().flatten().for_each(|log| println!("{log}"));
        })
    })
}

struct Machine<'a> {
    context: &'a Context,
    registries: Registries,
}

impl Machine<'_> {
    fn imports(&self) -> Result<()> {
        println!("  images that are imported, or not kept, or removed");
        let context = self.context;
        let saved = |name: &str| {
            let file = context.cluster.folder.join("saved.tar");
            docker_save::convert(&context.artifacts.image.test_web, name, &file).map(|()| file.display().to_string())
        };
        self.has_runtime("cri-o://")?;
        context.cortenctl(&["images", "import", "--no-keep", &saved(NOT_KEPT)?])?;
        ensure!(self.is_pinned(NOT_KEPT)? == Some(false), "{NOT_KEPT} is missing or pinned");
        context.cortenctl(&["images", "remove", NOT_KEPT])?;
        context.cortenctl(&["images", "import", &saved(SAVED)?])?;
        self.wait_for_images(&[("registry.k8s.io/pause:3.10.1", Some(true)), (TEST_WEB, Some(true))])?;
        self.wait_for_images(&[(SAVED, Some(true)), (NOT_KEPT, None)])?;
        self.start("saved", SAVED, "Never")?;
        let remove = || context.cortenctl(&["images", "remove", SAVED]);
        refused(remove(), "in use")?;
        context.kubectl("delete pod saved")?;
        context.eventually("the removal of the image", || remove().map(drop))?;
        self.wait_for_images(&[(SAVED, None)])
    }

    /// Reports the figure that `cargo benchmark node` gives for containerd.
    fn memory(&self) -> Result<()> {
        let before = self.anonymous_bytes()?;
        let mut pods = Vec::from_iter((0..CROWD).map(|number| pod(&format!("crowd-{number}"), TEST_WEB, "Never")));
        pods.iter_mut().for_each(|pod| pod["metadata"]["labels"] = json!({"app": "crowd"}));
        self.context.apply(&json!({"apiVersion": "v1", "kind": "List", "items": pods}).to_string())?;
        self.context.kubectl("wait --for=condition=Ready pod -l app=crowd --timeout=900s")?;
        let per_pod = (self.anonymous_bytes()? - before) / f64::from(CROWD);
        // The target is a fifth of what a pod takes under containerd.
        report::line("anonymous memory per pod, kB", per_pod / 1e3, 1200.0);
        self.context.kubectl("delete pod -l app=crowd --timeout=600s").map(drop)
    }

    fn anonymous_bytes(&self) -> Result<f64> {
        let processes: Vec<Value> = serde_json::from_str(&self.context.cortenctl(&["processes", "-o", "json"])?)?;
        let of_node = processes.iter().filter(|process| {
            let name = process["name"].as_str().unwrap_or_default();
            !CONTROL_PLANE.iter().any(|service| name.starts_with(service))
        });
        Ok(of_node.filter_map(|process| process["anonymousBytes"].as_f64()).sum())
    }

    fn mirrors(&self) -> Result<()> {
        println!("  mirrors with a private CA and credentials");
        let Self { context, registries } = self;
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
        let network = json!({"extraHostEntries": [{"ip": registries.address, "aliases": HOSTS}]});
        self.patch(&json!({"registries": {"config": config, "mirrors": mirrors}, "network": network}), "no-reboot")?;
        context.eventually("a pull", || context.cortenctl(&["images", "pull", PULLED]).map(drop))?;
        refused(context.cortenctl(&["images", "pull", "private.test/team/web"]), "authentication required")?;
        let peers = json!({"registries": {"peers": {"enabled": true}}});
        refused(self.patch(&peers, "no-reboot"), "machine.registries.peers.enabled")
    }

    fn restart(&self) -> Result<()> {
        println!("  a pod outlasts a stop of CRI-O");
        let context = self.context;
        self.start("lasting", TEST_WEB, "Never")?;
        let identity = || context.kubectl("get pod lasting -o jsonpath={.status.podIP}{..containerID}");
        let before = identity()?;
        context.cortenctl(&["services", "stop", "crio"])?;
        let services = || context.health_check(context.node(), "services");
        context.eventually("a failed check", || contains(&services(), "crio was"))?;
        context.cortenctl(&["services", "start", "crio"])?;
        self.wait_for_exec()?;
        ensure!(identity()? == before, "it was {before}, and is {}", identity()?);
        Ok(())
    }

    fn power_cut(&self) -> Result<()> {
        println!("  pulled images outlast a shutdown, and only imported ones a power cut");
        self.reboot()?;
        // CRI-O pins an image with all its names.
        self.wait_for_images(&[(PULLED, Some(true))])?;
        self.context.driver().power_off(&self.context.cluster, self.context.node())?;
        self.context.boot_again()?;
        self.wait_for_exec()?;
        self.wait_for_images(&[(PULLED, None), (TEST_WEB, Some(true))])
    }

    fn other_runtime(&self) -> Result<()> {
        println!("  to containerd and back");
        refused(self.patch(&json!({"runtime": "containerd"}), "no-reboot"), "machine.runtime")?;
        for (runtime, former) in [("containerd", "state var/lib/crio/"), ("cri-o", CONTAINERD_PODS)] {
            self.patch(&json!({"runtime": runtime}), "staged")?;
            self.reboot()?;
            self.has_runtime(&format!("{runtime}://"))?;
            let is_clean = || {
                let left = inspector::content(self.context)?.into_iter().find(|line| line.starts_with(former));
                ensure!(left.is_none(), "{left:?} is left");
                Ok(())
            };
            with_inspector(self.context, || self.context.eventually("the former pods' removal", is_clean).map(drop))?;
        }
        Ok(())
    }

    fn short_name(&self) -> Result<()> {
        println!("  an image of Docker Hub through its second mirror");
        self.start("short-name", "team/web", "Always")
    }

    fn patch(&self, machine: &Value, mode: &str) -> Result<String> {
        patch(self.context, machine, &["--mode", mode])
    }

    fn has_runtime(&self, prefix: &str) -> Result<()> {
        let query = "get nodes -o jsonpath={.items[0].status.nodeInfo.containerRuntimeVersion}";
        self.context.eventually(prefix, || contains(&self.context.kubectl(query)?, prefix)).map(drop)
    }

    /// Returns `None` if the runtime has no image of this name.
    fn is_pinned(&self, name: &str) -> Result<Option<bool>> {
        let rows: Vec<Value> = serde_json::from_str(&self.context.cortenctl(&["images", "-o", "json"])?)?;
        Ok(rows.iter().find(|row| row.to_string().contains(name)).map(|row| row["pinned"] == "yes"))
    }

    fn wait_for_images(&self, expected: &[(&str, Option<bool>)]) -> Result<()> {
        let check = |(name, pinned): &(&str, Option<bool>)| {
            let found = self.is_pinned(name)?;
            ensure!(found == *pinned, "{name}: pinned is {found:?}");
            Ok(())
        };
        self.context.eventually("the images", || expected.iter().try_for_each(check)).map(drop)
    }

    fn start(&self, name: &str, image: &str, policy: &str) -> Result<()> {
        let pod = pod(name, image, policy).to_string();
        self.context.eventually("the pod's creation", || self.context.apply(&pod).map(drop))?;
        let ready = self.context.kubectl(&format!("wait --for=condition=Ready pod/{name} --timeout=240s"));
        ready.map(drop).with_context(|| self.context.kubectl("get events").unwrap_or_default())
    }

    fn wait_for_exec(&self) -> Result<()> {
        let exec = || self.context.kubectl("exec lasting -- /test-web exit 0").map(drop);
        self.context.eventually("a command in the pod", exec).map(drop)
    }

    /// Shuts the machine down and boots it. Returns once the pod `lasting` runs again.
    fn reboot(&self) -> Result<()> {
        let context = self.context;
        context.cortenctl(&["shutdown"])?;
        context.eventually("the shutdown", || {
            ensure!(!context.driver().is_on(&context.cluster, context.node()), "the machine is on");
            Ok(())
        })?;
        context.boot_again()?;
        // A shutdown fails the pods of the node.
        context.kubectl("delete pod lasting --force --ignore-not-found")?;
        self.start("lasting", TEST_WEB, "Never")?;
        self.wait_for_exec()
    }
}

fn pod(name: &str, image: &str, policy: &str) -> Value {
    let container = json!({"name": "c", "image": image, "imagePullPolicy": policy, "args": ["sleep"]});
    let spec = json!({"terminationGracePeriodSeconds": 0, "containers": [container]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}
