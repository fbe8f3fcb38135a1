//! A process in a pod that probes on request. One `kubectl exec` serves all tables, since a new one for each would take
//! longer than the probes.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::context::{Context, TIMEOUT};

pub struct Prober {
    kubectl: Child,
    lines: Receiver<String>,
}

impl Prober {
    pub fn start(context: &Context, namespace: &str, pod: &str) -> Result<Prober> {
        let mut command = qemu::kubectl::kubectl(&context.cluster);
        command.args(["exec", "-i", "-n", namespace, pod, "--", "/test-web", "probe", "-"]);
        let mut kubectl = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("kubectl")?;
        let output = BufReader::new(kubectl.stdout.take().context("kubectl's output")?);
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Ok(Prober { kubectl, lines })
    }

    /// Starts probes of all targets at once, without waiting for them.
    pub fn send(&mut self, targets: &[String], timeout: Duration) -> Result<()> {
        let line = format!("--timeout {} {}\n", timeout.as_millis(), targets.join(" "));
        Ok(self.kubectl.stdin.as_mut().context("kubectl's input")?.write_all(line.as_bytes())?)
    }

    /// Returns the first word of each outcome: `ok`, `timeout`, `refused` or `error`.
    pub fn receive(&self, targets: &[String]) -> Result<Vec<String>> {
        let outcome = |target: &String| {
            let line = self.lines.recv_timeout(TIMEOUT).with_context(|| format!("the probe of {target}"))?;
            let mut words = line.split(' ');
            ensure!(words.next() == Some(target), "{line} is not about {target}");
            Ok(words.next().unwrap_or_default().to_owned())
        };
        targets.iter().map(outcome).collect()
    }

    pub fn probe(&mut self, targets: &[String], timeout: Duration) -> Result<Vec<String>> {
        self.send(targets, timeout)?;
        self.receive(targets)
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        let _ = self.kubectl.kill();
        let _ = self.kubectl.wait();
    }
}
