//! `cortenctl health` names what is wrong, and fails until it is mended.

use anyhow::{Context as _, Result, ensure};
use qemu::kubectl::cortenctl;
use serde_json::{Value, json};

use crate::context::Context;

pub fn run(context: &Context) -> Result<()> {
    context.cortenctl(&["health", "--wait", "2m"])?;
    for (service, check, reason) in [
        ("kube-proxy", "services", "kube-proxy was stopped by an administrator"),
        ("kube-apiserver", "kube-apiserver", "not ready: "),
    ] {
        context.cortenctl(&["services", "stop", service])?;
        expect(context, check, "Failed", reason)?;
        let error = context.cortenctl(&["health"]).err().context("health succeeds despite a failed check")?;
        ensure!(error.to_string().contains(&format!("{check} on ")), "{error}");
        context.cortenctl(&["services", "start", service])?;
        context.cortenctl(&["health", "--wait", "2m"])?;
    }
    expect(context, "store", "OK", "its log is synced in")?;
    expect(context, "node", "OK", "Ready")?;
    refused_setting(context)
}

/// A subsystem's problem is in the answer to each change, and in the health report until it is mended.
fn refused_setting(context: &Context) -> Result<()> {
    const PROBLEM: &str = "sysctls: vm.absent: ";
    let set = |value: Value| {
        let patch = json!({"machine": {"sysctls": {"vm.absent": value}}});
        context.cortenctl_on(context.node(), &["patch", "--patch", &patch.to_string()])
    };
    for _ in 0..2 {
        let answer = set(json!("1"))?;
        ensure!(answer.contains(PROBLEM) && !answer.contains("still being set up"), "{answer}");
    }
    expect(context, "machine-settings", "Warning", PROBLEM)?;
    let mended = set(Value::Null)? + &context.cortenctl(&["health", "--wait", "2m"])?;
    ensure!(!mended.contains(PROBLEM), "{mended}");
    Ok(())
}

/// Waits until a check of some machine has this status, and a reason that contains this text.
pub fn expect(context: &Context, check: &str, status: &str, reason: &str) -> Result<()> {
    let look = || {
        // The table is printed whatever the exit code.
        let said =
            cortenctl(&context.cluster, &context.artifacts.cortenctl()).args(["health", "-o", "json"]).output()?;
        let rows: Vec<Value> = serde_json::from_slice(&said.stdout)?;
        let has_reason = |row: &Value| row["reason"].as_str().is_some_and(|text| text.contains(reason));
        ensure!(rows.iter().any(|row| row["check"] == check && row["status"] == status && has_reason(row)), "{rows:?}");
        Ok(())
    };
    context.eventually(&format!("{check} {status} for {reason:?}"), look).map(drop)
}
