//! A small claim of the default class with one file, which is backed up on the schedule, moved, deleted and restored.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use qemu::Node;
use serde_json::json;

use super::database::CLAIM;
use crate::context::Context;
use crate::support::seaweedfs::SeaweedFs;
use crate::support::{postgres, volumes};

pub const RETENTION: usize = 2;
const NAME: &str = "notes";
const LABEL: &str = "storage.corten.dev/backup";

pub fn are_backed_up(context: &Context, worker: &Node, s3: &SeaweedFs) -> Result<()> {
    let mut claim = volumes::claim(NAME, None, "16Mi");
    claim["metadata"]["labels"] = json!({"owner": "label"});
    claim["metadata"]["annotations"] = json!({"owner": "annotation"});
    volumes::create(context, &[claim])?;
    run(context, "echo first > /data/file", Some(worker))?;
    context.kubectl(&format!("label pvc {NAME} {LABEL}=true"))?;
    let mut seen = BTreeSet::new();
    volumes::wait(context, "more backups than are kept", || {
        seen.extend(backups(context, NAME)?);
        ensure!(seen.len() > RETENTION, "so far {seen:?}");
        Ok(())
    })?;
    context.kubectl(&format!("label pvc {NAME} {LABEL}-"))?;
    volumes::wait(context, "only the newest backups", || {
        let left = backups(context, NAME)?;
        seen.extend(left.iter().cloned());
        ensure!(left.iter().rev().eq(seen.iter().rev().take(RETENTION)), "of {seen:?}, {left:?} are left");
        Ok(())
    })?;
    let keys = s3.keys()?;
    let has = |claim: &str| keys.iter().any(|key| key.contains(&format!("/default/{claim}/")));
    ensure!(has(NAME), "the bucket has only {keys:?}");
    ensure!(!has(CLAIM), "a claim without the label was backed up: {keys:?}");
    Ok(())
}

/// Of two old backups, one is pinned and a claim without a pod waits for the other. Both outlast the retention.
pub fn keep_needed_backups(context: &Context) -> Result<()> {
    let old = backups(context, NAME)?;
    let [pinned, awaited] = &old[..] else { bail!("the backups are {old:?}") };
    volumes::cortenctl(context, &format!("pin {pinned}"))?;
    volumes::cortenctl(context, &format!("restore default/{NAME} --backup {awaited} --as later"))?;
    // The node prunes after each backup, and before it begins the next.
    for _ in 0..=RETENTION {
        volumes::cortenctl(context, &format!("backup default/{NAME}"))?;
    }
    let table = volumes::cortenctl(context, &format!("backups default/{NAME}"))?;
    ensure!(table.contains(pinned) && table.contains(awaited), "a backup that is needed was pruned:\n{table}");
    ensure!(table.lines().skip(1).all(|line| line.contains("this cluster")), "an origin is missing:\n{table}");
    volumes::cortenctl(context, &format!("unpin {pinned}"))?;
    context.kubectl("delete pvc later")?;
    volumes::wait(context, "the end of the old backups", || {
        volumes::cortenctl(context, &format!("backup default/{NAME}"))?;
        let left = backups(context, NAME)?;
        ensure!(!left.contains(pinned) && !left.contains(awaited), "{left:?} are left");
        Ok(())
    })
}

pub fn move_to(context: &Context, node: &Node) -> Result<()> {
    // No backup has this line.
    run(context, "echo second >> /data/file", None)?;
    volumes::cortenctl(context, &format!("move default/{NAME} --to {}", node.name))?;
    expect_on(context, node)?;
    wait_for_volumes(context, 1)
}

pub fn outlive_their_claim(context: &Context, node: &Node) -> Result<()> {
    context.kubectl(&format!("delete pvc {NAME} --timeout={}s", volumes::limit(context).as_secs()))?;
    wait_for_volumes(context, 0)?;
    volumes::cortenctl(context, &format!("restore default/{NAME} --to {}", node.name))?;
    let metadata = &context.get(&format!("pvc {NAME}"))?["metadata"];
    ensure!(metadata["labels"]["owner"] == "label" && metadata["annotations"]["owner"] == "annotation", "{metadata}");
    expect_on(context, node)
}

/// Returns the IDs of a claim's backups, oldest first.
pub fn backups(context: &Context, claim: &str) -> Result<Vec<String>> {
    let table = volumes::cortenctl(context, "backups")?;
    let ids = table.split_whitespace().filter(|word| word.contains(&format!("/default/{claim}/")));
    Ok(ids.map(str::to_owned).collect::<BTreeSet<_>>().into_iter().collect())
}

fn wait_for_volumes(context: &Context, count: usize) -> Result<()> {
    volumes::wait(context, &format!("{count} LocalVolumes of {NAME}"), || {
        let claims = context.kubectl("get localvolumes -o jsonpath={.items[*].spec.claimRef.name}")?;
        ensure!(claims.split(' ').filter(|claim| *claim == NAME).count() == count, "there are those of {claims}");
        Ok(())
    })
}

fn expect_on(context: &Context, node: &Node) -> Result<()> {
    let (content, found) = run(context, "cat /data/file", None)?;
    ensure!(content == "first\nsecond\n" && found == node.name, "a pod on {found} reads {content:?}");
    Ok(())
}

/// Runs a pod with the claim and deletes it. Returns its output and its node.
fn run(context: &Context, script: &str, node: Option<&Node>) -> Result<(String, String)> {
    let mut pod = postgres::pod(NAME, script);
    // Its mount must be gone too before a move can begin.
    pod["spec"]["containers"][0]["volumeMounts"][0]["subPath"] = NAME.into();
    if let Some(node) = node {
        pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": node.name});
    }
    volumes::create(context, &[pod.take()])?;
    volumes::wait(context, &format!("the end of `{script}`"), || {
        pod = context.get(&format!("pod {NAME}"))?;
        ensure!(pod["status"]["phase"] == "Succeeded" || pod["status"]["phase"] == "Failed", "{}", pod["status"]);
        Ok(())
    })?;
    let output = context.kubectl(&format!("logs {NAME}"))?;
    ensure!(pod["status"]["phase"] == "Succeeded", "`{script}` has failed: {output}");
    context.kubectl(&format!("delete pod {NAME} --timeout={}s", volumes::limit(context).as_secs()))?;
    Ok((output, pod["spec"]["nodeName"].as_str().unwrap_or_default().to_owned()))
}
