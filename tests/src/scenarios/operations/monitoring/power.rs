//! What needs a kernel of its own: `kubectl top` beside cgroup v2, and history and logs over a power cut.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use apimachinery::tree::items;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::context::Context;
use crate::scenarios::config::apply::contains;

const API: &str = "/apis/telemetry.corten.dev/v1";
/// What a power cut may cost, and one scrape.
const LOSS: SignedDuration = SignedDuration::from_secs(90);
const LIMIT: Duration = Duration::from_secs(600);

const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: hoard}
spec:
  containers:
  - {name: c, image: "corten.local/test-web:v1", args: [hoard, /m/f, "128"], volumeMounts: [{name: m, mountPath: /m}]}
  volumes: [{name: m, emptyDir: {medium: Memory}}]
---
apiVersion: v1
kind: Pod
metadata: {name: brief}
spec:
  restartPolicy: Never
  containers: [{name: c, image: "corten.local/test-web:v1", args: [env, SAY], env: [{name: SAY, value: last words}]}]
"#;

pub fn run(context: &Context) -> Result<()> {
    context.apply(PODS)?;
    context.kubectl("wait --for=jsonpath={.status.phase}=Succeeded pod/brief --timeout=300s")?;
    context.kubectl("delete pod brief")?;
    let start = Timestamp::now();
    context.within(LIMIT, "kubectl top that agrees with the cgroup", || top(context))?;
    let end = Timestamp::now() + SignedDuration::from_secs(60);
    context.within(LIMIT, "samples that are old enough to last", || {
        ensure!(Timestamp::now() > end + LOSS, "not yet");
        Ok(())
    })?;
    let history = || {
        let query = format!("name=container_memory_working_set_bytes&label=pod=hoard&start={start}&end={end}&step=5s");
        let list: Value = serde_json::from_str(&context.kubectl(&format!("get --raw {API}/series?{query}"))?)?;
        ensure!(items(&list["items"][0], &["points"]).len() > 2, "{list}");
        Ok(list)
    };
    let before = history()?;
    context.driver().power_off(&context.cluster, context.node())?;
    context.boot_again()?;
    context.within(LIMIT, "the same history", || {
        let after = history()?;
        ensure!(after == before, "{before}\nhas become\n{after}");
        Ok(())
    })?;
    contains(&context.kubectl(&format!("get --raw {API}/namespaces/default/logs?pod=brief"))?, "last words")?;
    context.kubectl("delete pod hoard --grace-period=1").map(drop)
}

fn top(context: &Context) -> Result<()> {
    let number = |word: Option<&str>| word.and_then(|word| word.parse::<f64>().ok()).context("no number");
    let files =
        context.kubectl("exec hoard -- /test-web cat /sys/fs/cgroup/memory.current /sys/fs/cgroup/memory.stat")?;
    let inactive = number(files.lines().find_map(|line| line.strip_prefix("inactive_file ")))?;
    let real = (number(files.lines().next())? - inactive) / f64::from(1 << 20);
    let table = context.kubectl("top pod hoard")?;
    let shown = number(table.split_whitespace().find_map(|word| word.strip_suffix("Mi")))?;
    ensure!(real > 128.0 && (shown - real).abs() < real * 0.05, "{real} MiB, but\n{table}");
    Ok(())
}
