//! A shutdown gives a pod its hook and its grace period, and the same pod runs again after the next boot, unless it
//! never restarts.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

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

pub fn run(context: &Context) -> Result<()> {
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
