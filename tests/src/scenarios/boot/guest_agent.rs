//! A hypervisor reads a machine's addresses, takes memory back, freezes its file systems and shuts it down.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::Qemu;
use qemu::{Hardware, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::config::apply::contains;
use crate::scenarios::operations::inspect;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
const GIB: u64 = 1 << 30;

pub fn run(context: &Context) -> Result<()> {
    let devices = vec!["virtio-balloon-pci".to_owned()];
    let hardware = Hardware { guest_agent: true, watchdog: true, devices, ..Hardware::default() };
    context.on_machine("e2eagent", &hardware, |machine| {
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        contains(&ask(machine, "guest-network-get-interfaces")?.to_string(), "\"10.0.2.15\"")?;
        let refusal = ask(machine, "guest-exec")?;
        ensure!(refusal["error"]["class"] == "CommandNotFound", "guest-exec: {refusal}");
        println!("  the balloon");
        balloon(machine)?;
        println!("  a freeze and a thaw");
        freeze(machine)?;
        println!("  a freeze that outlasts the watchdog's timeout, and is never ended");
        forgotten_freeze(machine)?;
        println!("  machined is killed during a freeze");
        crash_while_frozen(machine)?;
        println!("  a shutdown");
        shutdown(machine)
    })
}

/// Connects anew and synchronizes, as Proxmox does for each command, and sends the command.
fn send(machine: &Context, command: &str) -> Result<BufReader<UnixStream>> {
    let mut stream = UnixStream::connect(machine.cluster.node_file(machine.node(), "agent"))?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let sync = json!({"execute": "guest-sync-delimited", "arguments": {"id": 7}});
    stream.write_all(format!("{sync}\n{}\n", json!({"execute": command})).as_bytes())?;
    let mut answers = BufReader::new(stream);
    answers.read_until(0xff, &mut Vec::new()).context("the delimiter")?;
    let synchronized = next_answer(&mut answers)?;
    ensure!(synchronized["return"] == 7, "guest-sync-delimited: {synchronized}");
    Ok(answers)
}

fn next_answer(answers: &mut BufReader<UnixStream>) -> Result<Value> {
    let mut line = String::new();
    answers.read_line(&mut line)?;
    serde_json::from_str(&line).with_context(|| format!("the agent's answer {line:?}"))
}

fn ask(machine: &Context, command: &str) -> Result<Value> {
    next_answer(&mut send(machine, command)?).with_context(|| command.to_owned())
}

fn expect_status(machine: &Context, expected: &str) -> Result<()> {
    let status = ask(machine, "guest-fsfreeze-status")?;
    ensure!(status["return"] == expected, "the status is {status}");
    Ok(())
}

fn balloon(machine: &Context) -> Result<()> {
    Qemu::set_balloon(&machine.cluster, machine.node(), 3 * GIB)?;
    machine.eventually("a machine with less memory", || {
        let rows = inspect::rows(machine, "memory")?;
        let total = rows.first().and_then(|row| row["totalBytes"].as_u64());
        ensure!(total.is_some_and(|bytes| bytes < 3 * GIB), "{rows:?}");
        Ok(())
    })?;
    Qemu::set_balloon(&machine.cluster, machine.node(), 4 * GIB)
}

fn freeze(machine: &Context) -> Result<()> {
    let frozen = ask(machine, "guest-fsfreeze-freeze")?;
    ensure!(frozen["return"].as_u64() >= Some(2), "STATE and DATA were not both frozen: {frozen}");
    expect_status(machine, "frozen")?;
    let written = machine.kubectl("create configmap while-frozen --request-timeout=3s");
    let thawed = ask(machine, "guest-fsfreeze-thaw")?;
    ensure!(written.is_err(), "the store has written to a frozen file system");
    ensure!(thawed == frozen, "the freeze answered {frozen}, and the thaw {thawed}");
    expect_writes(machine)
}

fn forgotten_freeze(machine: &Context) -> Result<()> {
    machine.cortenctl(&["patch", "-p", "machine: {watchdog: {timeout: 30s}}"])?;
    machine.eventually("the watchdog", || contains(&machine.console(), "with a timeout of 30 s"))?;
    ask(machine, "guest-fsfreeze-freeze")?;
    expect_status(machine, "frozen")?;
    machine.eventually("the machine's own thaw", || expect_status(machine, "thawed"))?;
    contains(&ask(machine, "guest-fsfreeze-thaw")?.to_string(), "thawed early")?;
    expect_writes(machine)?;
    ensure!(machine.console().matches("init: boot done").count() == 1, "the machine was reset");
    Ok(())
}

/// A pod kills machined after a delay, since no command can reach a frozen machine.
fn crash_while_frozen(machine: &Context) -> Result<()> {
    machine.prepare()?;
    let container = json!({"name": "c", "image": "corten.local/test-web:v1",
        "args": ["node", "strike", "machined", "30000", "0"], "securityContext": {"privileged": true, "runAsUser": 0}});
    let spec = json!({"hostPID": true, "restartPolicy": "Never", "containers": [container]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "killer"}, "spec": spec});
    machine.eventually("the pod", || machine.apply(&pod.to_string()).map(drop))?;
    machine.kubectl("wait --for=condition=Ready pod/killer --timeout=300s")?;
    ask(machine, "guest-fsfreeze-freeze")?;
    machine.eventually("the thaw", || contains(&machine.console(), "thawed, because machined has restarted"))?;
    contains(&ask(machine, "guest-fsfreeze-thaw")?.to_string(), "thawed early")?;
    expect_writes(machine)?;
    ensure!(machine.console().matches("init: boot done").count() == 1, "the machine was reset");
    Ok(())
}

fn expect_writes(machine: &Context) -> Result<()> {
    let label = format!("label namespace default --overwrite written={}", pki::now());
    machine.eventually("a write to the store", || machine.kubectl(&label).map(drop)).map(drop)
}

fn shutdown(machine: &Context) -> Result<()> {
    let _connection = send(machine, "guest-shutdown")?;
    machine.eventually("a machine that is off", || {
        ensure!(!machine.driver().is_on(&machine.cluster, machine.node()), "it is on");
        Ok(())
    })?;
    machine.boot_again()?;
    contains(&machine.cortenctl(&["boots"])?, "shutdown by the hypervisor")
}
