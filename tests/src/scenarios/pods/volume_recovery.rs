//! Volumes outlast a restore of the store, the deletion of their claim, and the deletion of their CRD.
//!
//! Each claim has a pod of the same name, and a file whose text says how far its data has come.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use apimachinery::tree::str_at;
use qemu::{Node, down, up};
use serde_json::{Value, json};

use super::local_storage::lab::{Lab, claim, pod};
use crate::context::Context;
use crate::support::seaweedfs::SeaweedFs;
use crate::support::volumes;

const CLUSTER: &str = "e2erecovery";
const FILE: &str = "/data/file";
/// The claims that exist when the snapshot of the store is taken, named after what happens to them later.
const EARLY_CLAIMS: [&str; 4] = ["aborted", "restored", "moved", "deleted"];

pub fn run(context: &Context) -> Result<()> {
    let Some(weed) = SeaweedFs::program()? else { return Ok(()) };
    down::down(CLUSTER)?;
    let cluster = up::configure(CLUSTER, context.cluster.driver, 2, &context.artifacts)?;
    Context { cluster, artifacts: context.artifacts.clone() }.run_and_remove(|context| {
        let start = Instant::now();
        let s3 = SeaweedFs::start(context, &weed)?;
        context.patch_configs(&json!({"cluster": {"storage": {"backups": s3.settings("@daily", 7)}}}))?;
        up::boot(&context.cluster, &context.artifacts, start)?;
        context.prepare()?;
        volumes::wait_for_classes(context)?;
        let worker = context.cluster.nodes.last().context("the cluster has no worker")?;
        let trial = Trial { lab: Lab(context), context, first: context.node(), worker };
        trial.steps(start).inspect_err(|_| volumes::explain(context))
    })
}

struct Trial<'a> {
    lab: Lab<'a>,
    context: &'a Context,
    first: &'a Node,
    worker: &'a Node,
}

impl Trial<'_> {
    fn steps(&self, start: Instant) -> Result<()> {
        let step = |name: &str, outcome: Result<()>| {
            outcome.with_context(|| format!("in the step \"{name}\"")).inspect(|()| up::progress(start, name))
        };
        let snapshot = self.context.cluster.folder.join("early.snapshot").display().to_string();
        step("a snapshot of the store during a move", self.take_snapshot(&snapshot))?;
        step("later changes", self.change_everything())?;
        step("a restore of the store", self.restore_store(&snapshot))?;
        step("the remedies", self.follow_remedies())?;
        step("a claim that is faster than its node's report", self.recreate_before_report())?;
        step("a pod that holds a volume without running", self.restore_under_pending_pod())?;
        step("a deleted claim", self.undelete())?;
        step("a deleted definition", self.delete_definition())
    }

    fn take_snapshot(&self, file: &str) -> Result<()> {
        self.lab.apply(&EARLY_CLAIMS.map(|name| claim(name, json!({}))))?;
        self.write(&EARLY_CLAIMS, Some(self.first), "early")?;
        volumes::cortenctl(self.context, "backup default/restored")?;
        // The move stops after its final backup, because the target does not run local-storage.
        self.context.cortenctl_on(self.worker, &["services", "stop", "local-storage"])?;
        std::thread::scope(|scope| {
            let command = format!("move default/aborted --to {}", self.worker.name);
            let moving = scope.spawn(move || volumes::cortenctl(self.context, &command));
            let target = self.lab.until("the final backup", || {
                let name =
                    self.context.kubectl("get localvolumes -o jsonpath={.items[?(@.spec.source)].metadata.name}")?;
                ensure!(!name.is_empty(), "no volume has a source");
                Ok(name)
            })?;
            self.context.cortenctl(&["store", "snapshot", file])?;
            self.context.kubectl(&format!("delete localvolume {target} --wait=false"))?;
            ensure!(moving.join().is_ok_and(|outcome| outcome.is_err()), "the aborted move has succeeded");
            Ok(())
        })?;
        self.context.cortenctl_on(self.worker, &["services", "start", "local-storage"]).map(drop)
    }

    fn change_everything(&self) -> Result<()> {
        self.write(&["restored"], None, "damaged")?;
        volumes::cortenctl(self.context, "restore default/restored")?;
        volumes::cortenctl(self.context, &format!("move default/moved --to {}", self.worker.name))?;
        self.lab.apply(&[late_claim()])?;
        self.write(&["aborted", "restored", "moved", "deleted", "late"], None, "late")?;
        self.delete_claim("deleted")
    }

    fn restore_store(&self, file: &str) -> Result<()> {
        let mut restore = qemu::kubectl::cortenctl(&self.context.cluster, &self.context.artifacts.cortenctl());
        let output = restore.args(["--yes", "store", "restore", file]).output()?;
        let preview = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{preview}");
        let changes =
            ["late was created", "moved was later replaced", "restored was later replaced", "deleted was deleted"];
        for change in changes {
            ensure!(preview.contains(change), "the preview lacks {change:?}: {preview}");
        }
        self.wait_for_warnings()?;
        // No pod gets the replaced volume, or an empty one.
        self.lab.apply(&[late_claim(), pod("late", "late"), pod("restored", "restored")])?;
        self.lab.event("ProvisioningFailed", "late", "holds data of default/late")?;
        self.lab.event("FailedMount", "restored", "no longer belongs to this PVC")?;
        self.expect(&["aborted"], "late")
    }

    /// Waits for warnings that name all remedies. On a slow machine, a single health check can time out.
    fn wait_for_warnings(&self) -> Result<String> {
        self.lab.until("the warnings", || {
            let warnings = self.warnings();
            for command in
                ["bind default/restored", "bind default/moved", "bind default/late", "undelete default/deleted"]
            {
                ensure!(warnings.contains(command), "no warning names `{command}`: {warnings}");
            }
            ensure!(!warnings.contains("default/aborted") && !warnings.contains("has no LocalVolume"), "{warnings}");
            Ok(warnings)
        })
    }

    /// Runs the commands that `health` names, as they are.
    fn follow_remedies(&self) -> Result<()> {
        let warnings = self.wait_for_warnings()?;
        let commands = warnings.split('`').filter_map(|text| text.strip_prefix("cortenctl volumes "));
        for command in commands.filter(|command| command.contains("--volume")) {
            volumes::cortenctl(self.context, command)?;
        }
        self.expect(&["restored", "moved", "deleted", "late"], "late")?;
        self.wait_until_healthy()
    }

    /// The claim comes back before the worker can report its data, and its pod goes to the other node.
    fn recreate_before_report(&self) -> Result<()> {
        let snapshot = self.context.cluster.folder.join("later.snapshot").display().to_string();
        self.context.cortenctl(&["store", "snapshot", &snapshot])?;
        self.lab.apply(&[claim("fast", json!({}))])?;
        self.write(&["fast"], Some(self.worker), "fast")?;
        let volume = volumes::local_volume(self.context, "fast")?;
        self.context.cortenctl_on(self.worker, &["services", "stop", "local-storage"])?;
        let revisions = || -> Result<Vec<u64>> {
            let text = self.context.kubectl("get storagenodes -o jsonpath={.items[*].status.comparedRevision}")?;
            Ok(text.split(' ').map(str::parse).collect::<Result<_, _>>()?)
        };
        let before = revisions()?;
        self.context.cortenctl(&["store", "restore", &snapshot])?;
        let mut pod = pod("fast", "fast");
        pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": self.first.name});
        self.lab.until("the API server", || self.lab.apply(&[claim("fast", json!({})), pod.clone()]))?;
        self.lab.event("Provisioning", "fast", &format!("{} has yet to report its volumes", self.worker.name))?;
        self.context.cortenctl_on(self.worker, &["services", "start", "local-storage"])?;
        self.lab.event("ProvisioningFailed", "fast", "holds data of default/fast")?;
        self.context.kubectl("delete pod fast --timeout=60s")?;
        let volume = apimachinery::meta::name(&volume);
        volumes::cortenctl(self.context, &format!("bind default/fast --volume {volume}"))?;
        self.expect(&["fast"], "fast")?;
        // Otherwise the timeout would hide a node that never reports.
        self.lab.until("the reports of both nodes", || {
            let after = revisions()?;
            ensure!(before.iter().zip(&after).all(|(old, new)| new > old), "they were {before:?}, and are {after:?}");
            Ok(())
        })
    }

    /// The pod has mounted the claim, but lacks a Secret. It would start on the old volume once that appears.
    fn restore_under_pending_pod(&self) -> Result<()> {
        volumes::cortenctl(self.context, "backup default/aborted")?;
        self.write(&["aborted"], None, "damaged")?;
        let mut stuck = pod("aborted", "aborted");
        stuck["spec"]["containers"][0]["envFrom"] = json!([{"secretRef": {"name": "missing"}}]);
        self.lab.apply(&[stuck])?;
        let waiting = "/status/containerStatuses/0/state/waiting/reason";
        self.lab.wait_for("pod aborted", waiting, "CreateContainerConfigError")?;
        let refusal = volumes::cortenctl(self.context, "restore default/aborted").err().context("it has restored")?;
        ensure!(format!("{refusal:#}").contains("pod aborted is running with the PVC"), "{refusal:#}");

        // The node has to notice such a pod too, because it can mount the volume after the command has looked.
        let volume = volumes::local_volume(self.context, "aborted")?;
        let mut spec = json!({"source": {"backup": volume["status"]["backup"]["last"]}});
        for field in ["nodeName", "claimRef", "bytes", "format", "disk"] {
            spec[field] = volume["spec"][field].clone();
        }
        spec["replaces"] = volume["metadata"]["name"].clone();
        let name = json!({"name": "by-hand"});
        self.lab.apply(&[
            json!({"apiVersion": volume["apiVersion"], "kind": "LocalVolume", "metadata": name, "spec": spec}),
        ])?;
        let old = format!("localvolume {}", apimachinery::meta::name(&volume));
        self.lab.wait_for(&old, "/status/ownership/replacedBy", "by-hand")?;
        ensure!(self.context.get(&old)?["status"]["stillMounted"] == true, "the node does not report the mount");
        self.context.kubectl("delete pod aborted --timeout=60s")?;
        let persistent_volume = format!("pv {}", str_at(&volume, &["spec", "persistentVolumeName"]));
        self.lab.wait_for(&persistent_volume, "/spec/csi/volumeHandle", "by-hand")?;
        self.expect(&["aborted"], "late")
    }

    fn undelete(&self) -> Result<()> {
        self.delete_claim("late")?;
        volumes::cortenctl(self.context, "undelete default/late")?;
        self.expect(&["late"], "late")?;
        let labels = &self.context.get("pvc late")?["metadata"]["labels"];
        ensure!(*labels == late_claim()["metadata"]["labels"], "the claim has come back with the labels {labels}");
        volumes::cortenctl(self.context, "backup default/late").map(drop)
    }

    fn delete_definition(&self) -> Result<()> {
        let list = || self.context.kubectl("get localvolumes -o name");
        let before = list()?;
        self.context.kubectl("delete crd localvolumes.storage.corten.dev --timeout=60s")?;
        self.lab.until("all LocalVolumes", || {
            let after = list()?;
            ensure!(after == before, "there were {before}, and now there are {after}");
            Ok(())
        })?;
        self.wait_until_healthy()?;
        self.expect(&["moved"], "late")?;
        self.lab.apply(&[claim("new", json!({}))])?;
        self.write(&["new"], None, "new")
    }

    /// Writes a text into each of these claims, with a pod that is gone afterwards.
    fn write(&self, claims: &[&str], node: Option<&Node>, text: &str) -> Result<()> {
        self.with_pods(claims, node, |name| self.lab.write(name, FILE, text))
    }

    fn expect(&self, claims: &[&str], text: &str) -> Result<()> {
        self.with_pods(claims, None, |name| self.lab.expect(name, FILE, text))
    }

    fn with_pods(&self, claims: &[&str], node: Option<&Node>, action: impl Fn(&str) -> Result<()>) -> Result<()> {
        let mut pods: Vec<Value> = claims.iter().map(|name| pod(name, name)).collect();
        if let Some(node) = node {
            for pod in &mut pods {
                pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": node.name});
            }
        }
        self.lab.start(&pods)?;
        claims.iter().try_for_each(|name| action(name))?;
        self.context.kubectl(&format!("delete pods {} --timeout=60s", claims.join(" "))).map(drop)
    }

    /// Deletes a claim, and waits until its volume is in the trash.
    fn delete_claim(&self, name: &str) -> Result<()> {
        let volume = volumes::local_volume(self.context, name)?;
        self.context.kubectl(&format!("delete pvc {name} --timeout=60s"))?;
        let volume = apimachinery::meta::name(&volume);
        self.context.kubectl(&format!("wait --for=delete localvolume/{volume} --timeout=60s")).map(drop)
    }

    fn warnings(&self) -> String {
        [self.first, self.worker].map(|node| self.context.health_check(node, "volumes")).join("\n")
    }

    fn wait_until_healthy(&self) -> Result<()> {
        self.lab.until("the end of the warnings", || {
            let lines = self.warnings();
            ensure!(lines.matches("have a backup").count() == 2, "{lines}");
            Ok(())
        })
    }
}

/// The claim that is created after the snapshot of the store.
fn late_claim() -> Value {
    let mut late = claim("late", json!({}));
    late["metadata"]["labels"] = json!({"app": "shop"});
    late
}
