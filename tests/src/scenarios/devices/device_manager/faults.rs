//! Kills and a power cut while twice as many pods as there are GPUs compete for them, half of them in each way.
//!
//! `--rounds` sets the number of kills; `--seed` gives other delays.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use client::resource::PODS;
use fuzzing::Random;
use qemu::wait::Deadline;

use super::{CLASS, GPUS, RESOURCE, clear, expect_description, expect_pending, index_of};
use crate::runner::options;
use crate::support::device_lab::{Lab, Request, TIMEOUT, pod};

const VICTIMS: [&str; 3] = ["device-manager", "kubelet", "device-manager"];
/// The latest moment of a kill after the first pod's creation. By then all pods have their devices.
const LATEST_MS: usize = 150;

pub fn kills(lab: &Lab<'_>) -> Result<()> {
    let kills = options().rounds.unwrap_or(VICTIMS.len());
    let seed = options().seed.unwrap_or(1);
    let mut random = Random(seed);
    (0..GPUS.len()).try_for_each(|index| lab.add_claim(&format!("rival-{index}"), CLASS))?;
    for victim in VICTIMS.iter().cycle().take(kills) {
        let delay = Duration::from_millis(random.below(LATEST_MS) as u64);
        round(lab, victim, delay).with_context(|| format!("{victim} killed after {delay:?}, seed {seed}"))?;
    }
    Ok(())
}

fn round(lab: &Lab<'_>, victim: &str, delay: Duration) -> Result<()> {
    thread::scope(|scope| {
        let killer = scope.spawn(|| {
            // It waits for nothing: the random delay chooses the moment of the fault.
            thread::sleep(delay);
            lab.kill(victim)
        });
        for index in 0..GPUS.len() {
            let claim = format!("rival-{index}");
            lab.create(&pod(&format!("by-resource-{index}"), Request::Resource(RESOURCE, 1)))?;
            lab.create(&pod(&format!("by-claim-{index}"), Request::Claim(&claim)))?;
        }
        killer.join().map_err(|_| anyhow!("panicked"))?
    })?;
    // The kubelet may reject any pod that asks for the resource, but there are claims enough for every GPU.
    let holders = Deadline::after(TIMEOUT)
        .until("a pod on every GPU", || Ok(Some(holders(lab)?).filter(|holders| holders.len() == GPUS.len())))?;
    println!("    {victim} after {delay:?}: {:?}", holders.values());
    for (index, name) in holders {
        expect_description(lab, GPUS[index].1, &[&format!("default/{name}")])?;
    }
    // Once more, now that device-manager is back and whoever was waiting for it has had a turn.
    self::holders(lab)?;
    clear(lab)
}

/// Returns the pod on each GPU, as the containers themselves tell it. Fails if there are two.
fn holders(lab: &Lab<'_>) -> Result<BTreeMap<usize, String>> {
    let mut holders = BTreeMap::new();
    for pod in lab.list(PODS)?.iter().filter(|pod| pod["status"]["phase"] == "Running") {
        let name = pod["metadata"]["name"].as_str().unwrap_or_default();
        let Ok(inside) = lab.inside(name) else { continue };
        let other = holders.insert(index_of(&inside.units())?, name.to_owned());
        ensure!(other.is_none(), "{name} and {other:?} both have {:?}", inside.units());
    }
    Ok(holders)
}

/// Pods come back with the GPUs that they had, and those that were waiting still get none.
pub fn power_cut(lab: &mut Lab<'_>) -> Result<()> {
    let mut before = Vec::new();
    for (name, request) in [("claimant", Request::Claim("first")), ("three", Request::Resource(RESOURCE, 3))] {
        before.push((name, lab.start(name, request)?));
    }
    lab.expect_allocatable(RESOURCE, 3)?;
    lab.until("slices with only the claim's GPU", || {
        ensure!(lab.published(CLASS)?.len() == 1, "they have more");
        Ok(())
    })?;
    let waiting = [("waiting-claimant", Request::Claim("second")), ("waiting-single", Request::Resource(RESOURCE, 1))];
    for (name, request) in waiting {
        lab.create(&pod(name, request))?;
        expect_pending(lab, name, "")?;
    }
    lab.cut_power_and_boot()?;
    for (name, had) in before {
        let has = lab.until(&format!("a new container of {name}"), || {
            let container = lab.get(PODS, name)?["status"]["containerStatuses"][0].clone();
            ensure!(container["restartCount"] != 0 && container["state"]["running"].is_object(), "{container}");
            lab.inside(name)
        })?;
        ensure!(has.units() == had.units() && has.nodes == had.nodes, "{name} had {had:?} and has {has:?}");
    }
    lab.expect_allocatable(RESOURCE, 3)?;
    for (name, _) in waiting {
        ensure!(lab.inside(name).is_err(), "{name} runs, although no GPU is free");
    }
    Ok(())
}
