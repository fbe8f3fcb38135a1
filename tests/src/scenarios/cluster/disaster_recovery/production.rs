//! The cluster before the disaster, with one thing of each kind that a restore must bring back.

use std::fs;
use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::{Node, up};
use serde_json::json;

use super::lab::{Lab, OTHER_RECOVERY_FILE};
use crate::context::Context;
use crate::scenarios::pods::postgres::database::{self, CLAIM, POD};
use crate::support::{postgres, volumes};

/// A claim on the worker that is never backed up.
pub const SCRATCH: &str = "scratch";
/// A label of the worker's Node.
pub const RACK: &str = "example.com/rack=7";
/// The content of the Secret `password`.
pub const PASSWORD: &str = "password-of-the-test";
/// The setting that only the worker's configuration has.
pub const MAX_PODS: u32 = 73;

pub fn boot(lab: &Lab<'_>, start: Instant) -> Result<()> {
    let context = lab.production;
    let mut backups = lab.s3.settings("@daily", 7);
    backups["s3"]["prefix"] = "volumes".into();
    context.patch_configs(&json!({"cluster": {"storage": {"backups": backups}}}))?;

    // Workers must not know this section, so it goes to a view of the cluster without them.
    let mut control_planes = Context { cluster: context.cluster.clone(), artifacts: context.artifacts.clone() };
    control_planes.cluster.nodes = context.cluster.control_planes().cloned().collect();
    let mut snapshots = json!({"schedule": "@every 10s", "retention": 100, "s3": backups["s3"]});
    snapshots["s3"]["prefix"] = "clusters".into();
    control_planes.patch_configs(&json!({"cluster": {"snapshots": snapshots}}))?;

    up::boot(&context.cluster, &context.artifacts, start)?;
    let setting = json!({"machine": {"kubelet": {"extraConfig": {"maxPods": MAX_PODS}}}});
    context.cortenctl_on(lab.worker, &["patch", "-p", &setting.to_string()])?;
    volumes::wait(context, "the worker's setting", || has_setting(context, lab.worker))?;
    volumes::wait(context, "three voters", || has_three_voters(context))?;
    postgres::import(context)?;
    volumes::wait_for_classes(context)
}

pub fn make_recovery_file(lab: &Lab<'_>) -> Result<()> {
    let context = lab.production;
    let config = context.cluster.machine_config(context.node()).display().to_string();
    let patch = lab.home.join("patch.yaml");
    fs::write(&patch, lab.cortenctl(&["gen", "recovery-file", &config])?)?;
    for node in context.cluster.control_planes() {
        context.cortenctl_on(node, &["patch", "-p", &format!("@{}", patch.display())])?;
    }
    lab.cortenctl(&["gen", "recovery-file", &config, "--file", OTHER_RECOVERY_FILE]).map(drop)
}

pub fn install(lab: &Lab<'_>) -> Result<()> {
    let context = lab.production;
    context.kubectl(&format!("create secret generic password --from-literal=password={PASSWORD}"))?;
    context.kubectl(&format!("label node {} {RACK}", lab.worker.name))?;
    // Only their volumes tie the pods to the worker, so that a drill can run them elsewhere.
    let control_planes: Vec<&str> = context.cluster.control_planes().map(|node| node.name.as_str()).collect();
    context.kubectl(&format!("cordon {}", control_planes.join(" ")))?;
    let scratch = [volumes::claim(SCRATCH, None, "16Mi"), postgres::pod(SCRATCH, "echo lost > /data/file")];
    volumes::create(context, &scratch)?;
    volumes::create(context, &[database::stateful_set(None, "512Mi")])?;
    postgres::wait_until_serving(context, POD)?;
    let limit = volumes::limit(context).as_secs();
    context.kubectl(&format!("wait pod/{SCRATCH} --for=jsonpath={{.status.phase}}=Succeeded --timeout={limit}s"))?;
    context.kubectl(&format!("delete pod {SCRATCH} --timeout={limit}s"))?;
    context.kubectl(&format!("uncordon {}", control_planes.join(" ")))?;

    postgres::fill(context, POD, 1)?;
    context.kubectl(&format!("label pvc {CLAIM} storage.corten.dev/backup=true"))?;
    volumes::wait(context, "the first scheduled backup", || {
        let status = &volumes::local_volume(context, CLAIM)?["status"]["backup"];
        ensure!(status["last"].is_string(), "{status}");
        Ok(())
    })
}

/// Backs the database up under load, and returns the number of transactions from before the backup began.
pub fn back_up(context: &Context) -> Result<u64> {
    let acknowledged = database::goes_on(context)?;
    volumes::cortenctl(context, &format!("backup default/{CLAIM}"))?;
    database::goes_on(context)?;
    Ok(acknowledged)
}

/// Describes what would differ if a store were restored, a machine joined, a volume were replaced or the database
/// restarted.
pub fn identity(context: &Context) -> Result<String> {
    let objects = "nodes,localvolumes,persistentvolumes,pods";
    let objects = context.kubectl(&format!("get {objects} -o custom-columns=NAME:.metadata.name,UID:.metadata.uid"))?;
    let addresses = context.kubectl("get nodes -o jsonpath={.items[*].status.addresses}")?;
    let started = postgres::query(context, POD, "select pg_postmaster_start_time()")?;
    Ok(format!("{:?}\n{objects}{addresses}\nPostgreSQL has started at {started}", voters(context)?))
}

pub fn has_three_voters(context: &Context) -> Result<()> {
    let voters = voters(context)?;
    let names = context.cluster.control_planes().map(|node| &node.name);
    ensure!(voters.iter().map(|(name, _)| name).eq(names), "the voters are {voters:?}");
    Ok(())
}

pub fn has_setting(context: &Context, worker: &Node) -> Result<()> {
    let pods = context.kubectl(&format!("get node {} -o jsonpath={{.status.capacity.pods}}", worker.name))?;
    ensure!(pods == MAX_PODS.to_string(), "{} takes {pods} pods", worker.name);
    Ok(())
}

/// Returns the names and IDs of the store's voting members, sorted by name.
fn voters(context: &Context) -> Result<Vec<(String, String)>> {
    let voter = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [id, name, "yes", ..] => Some((name.to_owned(), id.to_owned())),
        _ => None,
    };
    let mut voters: Vec<_> = context.cortenctl(&["store", "members"])?.lines().filter_map(voter).collect();
    voters.sort();
    Ok(voters)
}
