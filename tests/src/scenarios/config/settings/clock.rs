//! A machine whose RTC is years off becomes Ready with the right time. It also has a module and a watchdog.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::{Hardware, up};
use serde_json::json;
use tokio::runtime::Runtime;

use super::{configure, ntp};
use crate::context::Context;
use crate::scenarios::config::apply::contains;
use crate::scenarios::operations::health;

const CLUSTER: &str = "e2eclock";
/// The address under which QEMU's user-mode network offers this host's loopback interface.
pub(super) const HOST: &str = "10.0.2.2";
const SECONDS_PER_YEAR: i64 = 31_556_952;

/// Runs on a separate machine.
pub fn run(context: &Context) -> Result<()> {
    context.on_machine(CLUSTER, &Hardware::default(), on_it)
}

fn on_it(context: &Context) -> Result<()> {
    let runtime = Runtime::new()?;
    let server = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    let machine = json!({
        "time": {"disabled": false, "servers": [format!("{HOST}:{}", server.local_addr()?.port())]},
        "sysctls": {"vm.swappiness": "10"},
        "kernel": {"modules": [{"name": "softdog", "parameters": ["soft_margin=45"]}]},
        "watchdog": {"timeout": "30s"},
    });
    configure(context, &json!({"machine": machine}))?;

    // A dead battery: the boot waits for the server.
    let serving = runtime.spawn(ntp::serve(server.try_clone()?));
    power_on(context, 2000)?;
    expect_ready_in_time(context)?;
    expect_console(context, "the clock shows 2000-")?;
    expect_console(context, "armed /dev/watchdog0 with a timeout of 30 s")?;
    let report = context.cortenctl(&["boot-report"])?;
    for stage in [" time ", " sysctls ", " kernel modules "] {
        ensure!(report.lines().any(|l| l.contains(stage) && l.contains(" ok ")), "no{stage}in:\n{report}");
    }
    serving.abort();
    context.driver().power_off(&context.cluster, context.node())?;
    fs::remove_file(context.cluster.console_log(context.node()))?;

    // A plausible but wrong time: the server answers only after the certificates were issued for the future.
    power_on(context, u16::try_from(1973 + pki::now() / SECONDS_PER_YEAR)?)?;
    expect_console(context, "is a member of cluster")?;
    runtime.spawn(ntp::serve(server));
    expect_ready_in_time(context)?;
    health::expect(context, "clock", "Warning", "the clock jumped back by ")?;
    watchdog_resets(context)
}

/// The server of a synchronized node in namespaces jumps by years. Even a new machined refuses, until the owner agrees.
pub(super) fn refuses_years(context: &Context, seconds_ahead: &AtomicU64) -> Result<()> {
    seconds_ahead.store(3 * SECONDS_PER_YEAR.unsigned_abs(), Ordering::SeqCst);
    context.cortenctl(&["services", "restart", "machined"])?;
    health::expect(context, "clock", "Warning", "set machine.time.allowLargeSteps")?;
    context.eventually("the refusal", || contains(&context.cortenctl(&["time"])?, "refusing to set the clock"))?;
    expect_console(context, "refusing to set the clock")?;
    context.cortenctl(&["patch", "--patch", "machine: {time: {allowLargeSteps: true}}"])?;
    context.eventually("the server's time", || contains(&context.cortenctl(&["time"])?, "observing")).map(drop)
}

/// The machine boots again once machined stands still.
fn watchdog_resets(context: &Context) -> Result<()> {
    context.prepare()?;
    let args = ["write", "/sys/fs/cgroup/system/machined/cgroup.freeze", "1"];
    let security = json!({"privileged": true, "runAsUser": 0});
    let container =
        json!({"name": "c", "image": "corten.local/test-web:v1", "args": args, "securityContext": security});
    let spec = json!({"restartPolicy": "Never", "containers": [container]});
    context
        .apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "freeze"}, "spec": spec}).to_string())?;
    let reset = || {
        ensure!(context.console().matches("init: boot done").count() == 2, "the machine has booted once");
        Ok(())
    };
    context.eventually("a reset by the watchdog", reset).map(drop)
}

/// Starts the machine with its RTC in this year.
fn power_on(context: &Context, year: u16) -> Result<()> {
    let mut cluster = context.cluster.clone();
    cluster.equip(&Hardware { rtc_year: Some(year), ..Hardware::default() })?;
    context.driver().power_on(&cluster, cluster.control_plane(), &context.artifacts)
}

/// Waits until the node is Ready and its kubelet has renewed its Lease with this host's time.
fn expect_ready_in_time(context: &Context) -> Result<()> {
    up::wait_until_ready(&context.cluster, &context.artifacts, Instant::now())?;
    let since = pki::now();
    context.eventually("a Lease with the right time", || {
        let lease = context.get(&format!("-n kube-node-lease lease {}", context.node().name))?;
        let renewed: jiff::Timestamp = lease["spec"]["renewTime"].as_str().unwrap_or_default().parse()?;
        ensure!((since - 5..=pki::now() + 5).contains(&renewed.as_second()), "it was renewed at {renewed}");
        Ok(())
    })?;
    let time = context.cortenctl(&["time"])?;
    ensure!(time.contains(" synchronized") && time.contains(HOST), "cortenctl time says:\n{time}");
    Ok(())
}

fn expect_console(context: &Context, text: &str) -> Result<()> {
    let look = || {
        ensure!(context.console().contains(text), "it is not there");
        Ok(())
    };
    context.eventually(&format!("{text:?} on the console"), look).map(drop)
}
