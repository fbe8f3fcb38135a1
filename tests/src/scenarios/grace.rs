//! A shutdown gives a pod its hook and its grace period, and the same pod runs again after the next boot.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::context::Context;

/// Longer than the five seconds that init gives to the processes that are left at the end.
const HOOK: Duration = Duration::from_secs(7);
const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: slow-to-stop}
spec:
  containers:
    - name: main
      image: "corten.local/test-web:v1"
      args: [caught]
      lifecycle: {preStop: {sleep: {seconds: HOOK}}}
"#;

pub fn run(context: &Context) -> Result<()> {
    context.apply(&POD.replace("HOOK", &HOOK.as_secs().to_string()))?;
    context.kubectl("wait --for=condition=Ready pod/slow-to-stop --timeout=300s")?;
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
    context.kubectl("delete pod slow-to-stop --grace-period=1").map(drop)
}
