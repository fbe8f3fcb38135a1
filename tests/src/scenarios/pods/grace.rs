//! A shutdown gives a pod its hook and its grace period, and the same pod runs again after the next boot, unless it
//! never restarts. Pods that are deleted together all get their signals in time, even if they are too many for the
//! kubelet to leave to the runtime.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::context::{Context, condition};

/// Longer than the five seconds that init gives to the processes that are left at the end.
const HOOK: Duration = Duration::from_secs(7);
const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: slow-to-stop}
spec:
  containers:
    - name: main
      image: "corten.local/test-web:v1"
      args: [caught]
      lifecycle: {preStop: {sleep: {seconds: HOOK}}}
---
apiVersion: v1
kind: Pod
metadata: {name: once}
spec:
  restartPolicy: Never
  containers: [{name: main, image: "corten.local/test-web:v1", args: [caught]}]
"#;

/// The grace period of the pods that are deleted together, in seconds.
const GRACE: i64 = 40;
/// The seconds by which a signal may be late. One that waits for another pod's stop is late by [`GRACE`].
const MARGIN: i64 = 25;
/// The finalizer keeps the final status readable.
const STUBBORN_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NAME, labels: {app: stubborn}, finalizers: [example.com/keep]}
spec:
  terminationGracePeriodSeconds: GRACE
  containers: [{name: main, image: "corten.local/test-web:v1", args: [stubborn]}]
"#;

pub fn run(context: &Context) -> Result<()> {
    delete_many_at_once(context)?;
    shut_down(context)
}

/// The runtime stops two containers for every CPU, so the kubelet has to signal the other pods itself.
fn delete_many_at_once(context: &Context) -> Result<()> {
    let cpus: usize = context.kubectl("get nodes -o jsonpath={.items[0].status.capacity.cpu}")?.trim().parse()?;
    // A node runs at most 110 pods, so the runtime stops all of these on a host with 50 CPUs or more.
    let count = (2 * cpus + 3).min(100);
    let names: Vec<String> = (0..count).map(|number| format!("stubborn-{number}")).collect();
    let manifest = |name: &String| STUBBORN_POD.replace("NAME", name).replace("GRACE", &GRACE.to_string());
    context.apply(&names.iter().map(manifest).collect::<Vec<_>>().join("---"))?;
    context.kubectl("wait --for=condition=Ready pod -l app=stubborn --timeout=300s")?;
    context.eventually("pods that wait for SIGTERM", || {
        let waiting = context.kubectl("logs -l app=stubborn")?.lines().count();
        ensure!(waiting == count, "{waiting} of {count} do");
        Ok(())
    })?;
    context.kubectl("delete pod -l app=stubborn --wait=false")?;
    // The kubelet's final deletion changes `deletionTimestamp`.
    let deleted = context.get("pod -l app=stubborn")?;
    context.kubectl("wait --for=jsonpath={.status.phase}=Failed pod -l app=stubborn --timeout=300s")?;
    for pod in deleted["items"].as_array().context("no list of pods")? {
        let name = pod["metadata"]["name"].as_str().context("a pod has no name")?;
        let deadline = unix_time(&pod["metadata"]["deletionTimestamp"])?;
        let status = context.get(&format!("pod {name}"))?["status"].take();
        let end = &status["containerStatuses"][0]["state"]["terminated"];
        check_end(end, deadline).with_context(|| format!("{name} has ended with {end}"))?;
        context.kubectl(&format!(r#"patch pod {name} --type=merge -p {{"metadata":{{"finalizers":null}}}}"#))?;
    }
    Ok(())
}

/// Checks the times of both signals. `deadline` is the end of the grace period. All times are from the node's clock.
fn check_end(end: &Value, deadline: i64) -> Result<()> {
    ensure!(end["exitCode"] == 137, "it was not killed");
    let signalled: i64 = end["message"].as_str().context("it got no SIGTERM")?.parse()?;
    let delay = signalled - (deadline - GRACE);
    ensure!(delay <= MARGIN, "it got SIGTERM {delay} s after its deletion");
    let killed = unix_time(&end["finishedAt"])?;
    // Both times are rounded down to seconds.
    ensure!(killed >= deadline - 1, "it was killed {} s too early", deadline - killed);
    ensure!(killed - signalled <= GRACE + MARGIN, "it was killed {} s after SIGTERM", killed - signalled);
    Ok(())
}

fn unix_time(time: &Value) -> Result<i64> {
    Ok(time.as_str().context("a time is missing")?.parse::<jiff::Timestamp>()?.as_second())
}

fn shut_down(context: &Context) -> Result<()> {
    context.apply(&PODS.replace("HOOK", &HOOK.as_secs().to_string()))?;
    context.kubectl("wait --for=condition=Ready pod/slow-to-stop pod/once --timeout=300s")?;
    let start = Instant::now();
    context.cortenctl(&["shutdown"])?;
    context.eventually("a machine that is off", || {
        ensure!(!context.driver().is_on(&context.cluster, context.node()), "it is on");
        Ok(())
    })?;
    let took = start.elapsed();
    ensure!(took >= HOOK, "the machine was off after {took:?}, before the hook had ended");
    context.boot_again()?;
    context.eventually("the same pod", || {
        let status = context.get("pod slow-to-stop")?["status"].take();
        let container = &status["containerStatuses"][0];
        ensure!(
            status["phase"] == "Running" && container["ready"] == true && container["restartCount"] == 1,
            "{status}"
        );
        let end = &container["lastState"]["terminated"];
        ensure!(end["message"] == "SIGTERM" && end["exitCode"] == 0, "it has ended with {end}");
        Ok(())
    })?;
    let once = context.get("pod once")?;
    let is_disrupted = condition(&once, "DisruptionTarget").is_some_and(|found| found["status"] == "True");
    ensure!(is_disrupted && once["status"]["reason"] == "Terminated", "{}", once["status"]);
    context.kubectl("delete pod slow-to-stop once --grace-period=1").map(drop)
}
