//! A machine whose stored configuration has become invalid stays its administrator's, who can correct it.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::kubectl::output;
use qemu::{Cluster, up};
use serde_json::json;

use super::apply::refused;
use crate::context::Context;
use crate::scenarios::cluster::unjoined;

pub fn run(context: &Context) -> Result<()> {
    let cluster = &context.cluster;
    let node = context.node();
    let driver = context.driver();
    context.kubectl("create configmap before-repair")?;
    let former = cluster.folder.join("former-admin.yaml").display().to_string();
    context.cortenctl(&["credentials", "create", "former-admin", &former, "--roles", "admin"])?;
    context.cortenctl(&["credentials", "revoke", "former-admin"])?;
    driver.power_off(cluster, node)?;
    // As after a rollback from a version that has this field.
    let stored = cluster.folder.join(format!("{}.var/lib/corten/config.yaml", node.name));
    let text = fs::read_to_string(&stored)?;
    let mut config = apimachinery::yaml::document(&text)?.tree;
    config["machine"]["ofNextYear"] = json!(true);
    fs::write(&stored, config.to_string())?;
    driver.power_on(&Cluster { config_argument: Some(String::new()), ..cluster.clone() }, node, &context.artifacts)?;

    let address = node.machine_endpoint();
    let admin = |words: &[&str]| context.cortenctl(&[&["-n", &address, "--insecure"], words].concat());
    context.eventually("the reason", || {
        let said = admin(&["version"])?;
        ensure!(said.contains("stored configuration is invalid") && said.contains("machine.ofNextYear"), "{said}");
        Ok(())
    })?;
    unjoined::strangers_are_refused(context, &address, &cluster.machine_config(node).display().to_string())?;
    let mut revoked = Command::new(context.artifacts.cortenctl());
    refused(output(revoked.args(["--config", &former, "-n", &address, "--insecure", "memory"])), "are revoked")?;
    admin(&["patch", "-p", r#"{"machine": {"ofNextYear": null}}"#])?;
    up::wait_until_ready(cluster, &context.artifacts, Instant::now())?;
    context.kubectl("delete configmap before-repair").map(drop)
}
