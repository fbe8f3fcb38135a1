//! Waking a machine through its BMC and by Wake-on-LAN, and who may have a sleeper's name.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::namespace::{BRIDGE_ADDRESS, segment};
use serde_json::json;

use super::lab::{self, Lab, POOL, TIMEOUT, pod};
use super::{credentials, runs_on};
use crate::context::Context;
use crate::scenarios::cluster::repair::set;
use crate::scenarios::config::apply::contains;
use crate::support::volumes::create;

pub fn run(context: &Context) -> Result<()> {
    lab::run(
        context,
        "e2esleeplong",
        &[
            ("an order to shut down holds for one boot", one_boot),
            ("a pod wakes it", wake),
            ("Wake-on-LAN", wake_on_lan),
            ("a token does not get its name", impostor),
            ("a new installation does", installation),
            ("without its Machine, its key is not enough", abandoned),
        ],
    )
}

fn one_boot(lab: &Lab<'_>) -> Result<()> {
    lab.tell_to_shut_down(lab.worker)?;
    lab.wait("the shutdown", || (!lab.is_on()).then_some(()).context("it is on"))?;
    power_on(lab)?;
    create(lab.context, &[pod("first")])?;
    runs_on(lab, "first", &lab.worker.name)?;
    lab.context.apply(POOL)?;
    lab.shows("get machines", "NotReplicated")?;
    serves(lab, "first")
}

fn wake(lab: &Lab<'_>) -> Result<()> {
    lab.wake_with(&pod("second"))?;
    runs_on(lab, "second", &lab.worker.name)
}

fn wake_on_lan(lab: &Lab<'_>) -> Result<()> {
    let context = lab.context;
    let card = linux::netns::run_in(&segment(&context.cluster), || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 9)))??;
    card.set_read_timeout(Some(TIMEOUT))?;
    lab.shows(&format!("get machine {} -o jsonpath={{.status.lastOperation.step}}", lab.worker.name), "Succeeded")?;
    let url = format!("wol://{}", BRIDGE_ADDRESS | Ipv4Addr::new(0, 0, 0, 255));
    set(context, lab.worker, json!({"bmc": {"url": url, "secretRef": null}}))?;
    serves(lab, "second")?;
    create(context, &[pod("third")])?;
    let mut packet = [0; 102];
    card.recv(&mut packet).context("the magic packet")?;
    let mac = context.kubectl(&format!("get machine {} -o jsonpath={{.spec.macs[0]}}", lab.worker.name))?;
    let heard = packet.map(|byte| format!("{byte:02x}")).concat();
    ensure!(heard == "ff".repeat(6) + &mac.replace(':', "").repeat(16), "the packet is {heard}");
    power_on(lab)?;
    set(context, lab.worker, json!({"bmc": {"url": lab.bmc.url, "secretRef": {"name": "bmc"}}}))?;
    serves(lab, "third")
}

fn impostor(lab: &Lab<'_>) -> Result<()> {
    fs::remove_dir_all(credentials::folder(lab))?;
    create(lab.context, &[pod("fourth")])?;
    is_refused(lab, "belongs to a machine that the autoscaler has powered off")
}

/// Stands in for provisioning, which needs firmware.
fn installation(lab: &Lab<'_>) -> Result<()> {
    let enter = |step: &str| {
        let patch = json!({"status": {"provisioning": {"step": step, "since": apimachinery::time::now_rfc3339()}}});
        lab.context.kubectl(&format!("patch machine {} --subresource=status --type=merge -p {patch}", lab.worker.name))
    };
    enter("Joining")?;
    lab.shows("get nodes", &lab.worker.name)?;
    enter("Provisioned")?;
    serves(lab, "fourth")
}

fn abandoned(lab: &Lab<'_>) -> Result<()> {
    credentials::expire(lab)?;
    credentials::delete_token(lab)?;
    lab.context.kubectl(&format!("delete machine {}", lab.worker.name))?;
    power_on(lab)?;
    is_refused(lab, "so it needs a token again")
}

/// Sees the pod run, and the machine sleep once that is gone.
fn serves(lab: &Lab<'_>, pod: &str) -> Result<()> {
    runs_on(lab, pod, &lab.worker.name)?;
    lab.context.kubectl(&format!("delete pod {pod}"))?;
    lab.sleeps()
}

fn is_refused(lab: &Lab<'_>, reason: &str) -> Result<()> {
    lab.wait("the refusal", || contains(&lab.context.console_of(lab.worker), reason))
}

fn power_on(Lab { context, worker, .. }: &Lab<'_>) -> Result<()> {
    context.driver().power_on(&context.cluster, worker, &context.artifacts)
}
