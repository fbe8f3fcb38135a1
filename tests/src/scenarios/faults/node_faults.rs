//! Kills the kubelet, the runtime and shims during pod churn. Nothing may leak, and unaffected pods must not restart.
//!
//! `--rounds` sets the number of pods (a short run by default); `--seed` reproduces a run.

use std::thread;

use anyhow::{Context as _, Result, ensure};
use fuzzing::Random;

use super::restarts;
use crate::context::Context;
use crate::runner::options;
use crate::support::inspector;

/// Pods of one round.
const BATCH: usize = 8;
/// Default number of pods.
const SHORT: usize = 24;
/// Maximum delay of a kill, chosen to hit while sandboxes and containers are being created or removed.
const LATEST_MS: usize = 1000;

const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NAME, labels: {app: churn}}
spec:
  terminationGracePeriodSeconds: 1
  initContainers: [{name: first, image: "corten.local/test-web:v1", args: [cat, /proc/uptime]}]
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    env: [{name: CHURN, value: NAME}]
    volumeMounts: [{name: scratch, mountPath: /scratch}, {name: memory, mountPath: /memory}]
  volumes: [{name: scratch, emptyDir: {}}, {name: memory, emptyDir: {medium: Memory, sizeLimit: 1Mi}}]
---
"#;

const STEADY: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: steady, labels: {app: steady}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "corten.local/test-web:v1", args: [sleep]}]
"#;

pub fn run(context: &Context) -> Result<()> {
    let pods = options().rounds.unwrap_or(SHORT);
    let seed = options().seed.unwrap_or(1);
    let mut random = Random(seed);
    println!("  {pods} pods, seed {seed}");
    // Warm up, so that state created on first use is not mistaken for a leak.
    context.apply(&PODS.replace("NAME", "churn-first"))?;
    context.kubectl("wait --for=condition=Ready pod/churn-first --timeout=120s")?;
    context.kubectl("delete pod/churn-first --timeout=60s")?;
    inspector::with_inspector(context, || {
        context.apply(STEADY)?;
        context.kubectl("wait --for=condition=Ready pod/steady --timeout=120s")?;
        let mut before = inspector::content(context)?;
        context.eventually("a node at rest", || {
            let now = inspector::content(context)?;
            let same = now == before;
            before = now;
            ensure!(same, "the state is not stable yet");
            Ok(())
        })?;
        let identities = steady(context)?;
        for round in 0..pods.div_ceil(BATCH) {
            run_round(context, &mut random, round).with_context(|| format!("round {round} of seed {seed}"))?;
        }
        inspector::wait_for_cleanup(context, &before).with_context(|| format!("seed {seed}"))?;
        let after = steady(context)?;
        ensure!(identities == after, "restarted (seed {seed}): before {identities:?}, after {after:?}");
        context.kubectl("delete pod/steady --timeout=60s").map(drop)
    })
}

fn steady(context: &Context) -> Result<Vec<String>> {
    let all = restarts::identities(context)?;
    let restarts = context.get("pod steady")?["status"]["containerStatuses"][0]["restartCount"].to_string();
    Ok(all.into_iter().chain([restarts]).collect())
}

/// Runs one round, with one kill during pod creation and one during deletion.
fn run_round(context: &Context, random: &mut Random, round: usize) -> Result<()> {
    let names: Vec<String> = (0..BATCH).map(|n| format!("churn-{round}-{n}")).collect();
    let manifest: String = names.iter().map(|name| PODS.replace("NAME", name)).collect();
    during(context, random, || context.apply(&manifest).map(drop))?;
    context.eventually("every pod runs", || {
        context.kubectl("wait --for=condition=Ready pod -l app=churn --timeout=20s").map(drop)
    })?;
    during(context, random, || context.kubectl("delete pod -l app=churn --wait=false").map(drop))?;
    context.eventually("every pod is gone", || {
        let left = context.get("pods -l app=churn")?;
        ensure!(left["items"].as_array().is_some_and(Vec::is_empty), "{} are left", left["items"]);
        Ok(())
    })?;
    println!("  round {round}: {BATCH} pods");
    Ok(())
}

/// Does the work while something is killed at a random moment.
fn during(context: &Context, random: &mut Random, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let victim = ["kubelet", "containerd", "shim"][random.below(3)];
    let delay = random.below(LATEST_MS);
    let which = random.below(BATCH);
    let done = thread::scope(|scope| {
        // The victim may be relaying this exec, so only the node's recovery is checked.
        let killer = scope.spawn(|| inspector::strike(context, victim, delay, which));
        let done = work();
        if let Ok(Ok(output)) = killer.join() {
            println!("  {victim} after {delay} ms: {}", output.trim());
        } else {
            println!("  {victim} after {delay} ms, which also broke the exec");
        }
        done
    });
    context.eventually("exec after the kill", || {
        context.kubectl("exec steady --request-timeout=10s -- /test-web cat /proc/uptime").map(drop)
    })?;
    done
}
