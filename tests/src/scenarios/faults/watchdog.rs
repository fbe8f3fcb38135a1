//! The watchdog does not reset a machine that shuts down slowly, or that waits for the key of its disk.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use qemu::drivers::Qemu;
use qemu::wait::Deadline;
use qemu::{Hardware, up};
use serde_json::json;

use crate::context::{Context, TIMEOUT};
use crate::scenarios::boot::flash::switch_off;
use crate::scenarios::config::apply::contains;
use crate::scenarios::disks::encryption::{PASSPHRASE, boot_locked, unlock};

const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the machine is kept waiting.
const DELAY: Duration = Duration::from_secs(45);

pub fn run(context: &Context) -> Result<()> {
    let hardware = Hardware { watchdog: true, tpm: true, ..Hardware::default() };
    context.on_machine("e2ewatchdog", &hardware, |machine| {
        let grace = json!({"shutdownGracePeriod": "120s", "shutdownGracePeriodCriticalPods": "10s"});
        machine.patch_configs(&json!({"machine": {
            "watchdog": {"timeout": format!("{}s", WATCHDOG_TIMEOUT.as_secs())},
            "systemDiskEncryption": {"tpm": true, "recoveryPassphrase": PASSPHRASE},
            "kubelet": {"extraConfig": grace},
        }}))?;
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        contains(&machine.console(), "armed /dev/watchdog0")?;
        println!("  a slow shutdown");
        shut_down_slowly(machine)?;
        expect_boots(machine, 1)?;
        println!("  a slow unlock");
        unlock_slowly(machine)?;
        expect_boots(machine, 2)
    })
}

/// The pod ignores SIGTERM, so it holds up the shutdown for its whole grace period.
fn shut_down_slowly(machine: &Context) -> Result<()> {
    machine.eventually("the test image", || machine.prepare())?;
    let container = json!({"name": "c", "image": "corten.local/test-web:v1", "args": ["linger", "3600"]});
    let spec = json!({"terminationGracePeriodSeconds": DELAY.as_secs(), "containers": [container]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "slow"}, "spec": spec});
    machine.eventually("the pod", || machine.apply(&pod.to_string()).map(drop))?;
    machine.kubectl("wait --for=condition=Ready pod/slow --timeout=300s")?;
    only_hard_lockups_panic(machine)?;
    let start = Instant::now();
    switch_off(machine)?;
    ensure!(start.elapsed() >= DELAY, "the shutdown took only {:?}", start.elapsed());
    Ok(())
}

/// The kernel's detectors of lockups are its own watchdogs.
fn only_hard_lockups_panic(machine: &Context) -> Result<()> {
    let files = "/proc/sys/kernel/hardlockup_panic /proc/sys/kernel/softlockup_panic";
    let values = machine.kubectl(&format!("exec slow -- /test-web cat {files}"))?;
    ensure!(values.split_whitespace().eq(["1", "0"]), "{files}: {values}");
    Ok(())
}

fn unlock_slowly(machine: &Context) -> Result<()> {
    Qemu::replace_tpm(&machine.cluster, machine.node())?;
    boot_locked(machine, "cleared or replaced")?;
    let delay = Deadline::after(DELAY);
    Deadline::after(TIMEOUT).until("the moment of the unlock", || Ok(delay.passed().then_some(())))?;
    // A locked machine cannot read its timeout, and the default one is longer than this wait.
    ensure!(machine.console().matches("watchdog: armed").count() == 1, "the locked machine has armed its watchdog");
    unlock(machine, PASSPHRASE)?;
    up::wait_until_ready(&machine.cluster, &machine.artifacts, Instant::now())
}

fn expect_boots(machine: &Context, expected: usize) -> Result<()> {
    let count = machine.console().matches("init: boot done").count();
    ensure!(count == expected, "the machine has booted {count} times instead of {expected}");
    Ok(())
}
