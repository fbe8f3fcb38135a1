//! What production writes to the bucket, as an S3 client and Debian's `age` see it.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Error, Result, ensure};
use apimachinery::config_file;
use jiff::Timestamp;
use qemu::kubectl::output;
use serde_json::Value;

use super::CLUSTER;
use super::lab::{Lab, RECOVERY_FILE};
use super::production::MAX_PODS;

/// Every key, token and password of a configuration is at least this long, and the names of the machines are shorter.
const SECRET_LENGTH_MIN: usize = 16;

/// Waits for a snapshot that has everything that was created so far.
pub fn wait_for_snapshot(lab: &Lab<'_>) -> Result<()> {
    let now = format!("clusters/{CLUSTER}-{}.snapshot", Timestamp::now().strftime("%Y%m%dT%H%M%SZ"));
    let is_there = || {
        let newest = newest(lab, ".snapshot")?;
        ensure!(newest > now, "the newest is {newest}");
        Ok(())
    };
    lab.production.eventually("a new snapshot", is_there).map(drop)
}

pub fn check_configurations(lab: &Lab<'_>) -> Result<()> {
    let cluster = &lab.production.cluster;
    let (mut text, mut entries) = (String::new(), Vec::new());
    lab.production.eventually("the configurations of all machines", || {
        text = lab.s3.object(&newest(lab, ".configs")?)?;
        entries = serde_json::from_str::<Value>(&text)?["machines"].as_array().context("no machines")?.clone();
        let mut names: Vec<&str> = entries.iter().filter_map(|entry| entry["name"].as_str()).collect();
        names.sort_unstable();
        ensure!(names.iter().eq(cluster.nodes.iter().map(|node| &node.name)), "the backup has {names:?}");
        Ok(())
    })?;

    for node in &cluster.nodes {
        let config = parse(&fs::read_to_string(cluster.machine_config(node))?)?;
        for value in strings(&config).into_iter().filter(|value| value.len() >= SECRET_LENGTH_MIN) {
            ensure!(!text.contains(value), "the backup shows {value:?} of {}", node.name);
        }
    }

    let entry = entries.iter().find(|entry| entry["name"] == lab.worker.name).context("the worker's entry")?;
    let machine = decrypt(lab, entry["encrypted"].as_str().context("the entry has no age file")?)?;
    ensure!(machine["address"] == lab.worker.address.to_string(), "the worker's address is {}", machine["address"]);
    let config = parse(machine["config"].as_str().context("the entry has no configuration")?)?;
    let kubelet = &config["machine"]["kubelet"];
    ensure!(kubelet["extraConfig"]["maxPods"] == MAX_PODS, "the worker's entry has the kubelet {kubelet}");
    Ok(())
}

/// Returns the key of the newest object of one kind. Such keys sort by time.
fn newest(lab: &Lab<'_>, suffix: &str) -> Result<String> {
    let keys = lab.s3.keys()?.into_iter().filter(|key| key.ends_with(suffix));
    keys.max().with_context(|| format!("the bucket has no {suffix}"))
}

fn decrypt(lab: &Lab<'_>, encrypted: &str) -> Result<Value> {
    let recovery = parse(&fs::read_to_string(lab.home.join(RECOVERY_FILE))?)?;
    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("key"), recovery["key"].as_str().context("the recovery file has no key")?)?;
    fs::write(folder.path().join("entry"), encrypted)?;
    let plain = output(Command::new("age").args(["--decrypt", "--identity", "key", "entry"]).current_dir(&folder))?;
    serde_json::from_str(&plain).context("the decrypted entry")
}

fn parse(yaml: &str) -> Result<Value> {
    config_file::parse_lenient(yaml).map_err(Error::msg)
}

/// Lists the string values at any depth.
fn strings(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(items) => items.iter().flat_map(strings).collect(),
        Value::Object(fields) => fields.values().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}
