//! The steps that make, prune and restore backups.

use anyhow::{Context as _, Result, ensure};

use super::plan::{Claim, Machine};
use super::site::RETENTION;
use super::trial::Trial;
use crate::support::volumes;

/// Returns the ID of the new backup.
pub fn back_up(trial: &mut Trial<'_>, claim: Claim) -> Result<String> {
    let output = volumes::cortenctl(trial.context, &format!("backup {}", trial.path(claim)))?;
    let id = output.split_once("backed up as ").and_then(|(_, rest)| rest.split(';').next());
    let id = id.with_context(|| format!("no backup is named in {output:?}"))?;
    trial.checker.copied(claim, id);
    Ok(id.to_owned())
}

/// Returns the IDs of a claim's backups, oldest first.
fn list(trial: &Trial<'_>, claim: Claim) -> Result<Vec<String>> {
    let path = trial.path(claim);
    let table = volumes::cortenctl(trial.context, &format!("backups {path}"))?;
    Ok(table.split_whitespace().filter(|word| word.contains(&format!("/{path}/"))).map(str::to_owned).collect())
}

/// Returns the oldest backup whose content the checker knows. If there is none, it makes one, and lets the pod go on.
fn oldest(trial: &mut Trial<'_>, claim: Claim) -> Result<String> {
    let all = list(trial, claim)?;
    for (index, id) in all.iter().enumerate() {
        // A backup beyond the retention of its volume may be pruned at any moment.
        let (volume, _time) = id.rsplit_once('/').unwrap_or_default();
        let newer = all[index + 1..].iter().filter(|other| other.starts_with(&format!("{volume}/"))).count();
        if newer < RETENTION && trial.checker.knows(id) {
            return Ok(id.clone());
        }
    }
    back_up(trial, claim)
}

pub fn restore_oldest(trial: &mut Trial<'_>, claim: Claim, to: Machine) -> Result<()> {
    let id = oldest(trial, claim)?;
    restore(trial, claim, &id, &format!(" --backup {id} --to {}", trial.site.node(to).name))
}

/// `expected` is the backup that the command should choose, given these further flags.
fn restore(trial: &mut Trial<'_>, claim: Claim, expected: &str, flags: &str) -> Result<()> {
    trial.stop(&[claim])?;
    volumes::cortenctl(trial.context, &format!("restore {}{flags}", trial.path(claim)))?;
    trial.checker.restored(claim, expected)
}

pub fn prune_during_restore(trial: &mut Trial<'_>, claim: Claim) -> Result<()> {
    // Only the backups of the present volume are ever pruned.
    let id = back_up(trial, claim)?;
    let copy = trial.unused_name("copy");
    volumes::cortenctl(trial.context, &format!("restore {} --backup {id} --as {copy}", trial.path(claim)))?;
    // The node prunes after each backup, and before it begins the next.
    for _ in 0..=RETENTION {
        back_up(trial, claim)?;
    }
    ensure!(list(trial, claim)?.contains(&id), "{id} was pruned while the claim {copy} waits for it");
    trial.check_copy(&copy, &id)
}

/// A claim whose backups fail is at risk, so `health` must name it.
pub fn outage(trial: &mut Trial<'_>, claim: Claim) -> Result<()> {
    let path = trial.path(claim);
    trial.site.s3.vanish_after(0);
    let outcome = volumes::cortenctl(trial.context, &format!("backup {path}"));
    let warnings = trial.site.warnings()?;
    trial.site.s3.come_back();
    ensure!(outcome.is_err(), "a backup has succeeded without a bucket: {outcome:?}");
    ensure!(warnings.contains(&path), "health does not name {path}, whose backup has failed: {warnings:?}");
    back_up(trial, claim).map(drop)
}

pub fn drill(trial: &mut Trial<'_>, claim: Claim) -> Result<()> {
    let id = back_up(trial, claim)?;
    let (drill, namespace, path) = (trial.site.drill()?, trial.namespace.clone(), trial.path(claim));
    drill.kubectl(&format!("create namespace {namespace}"))?;
    volumes::cortenctl(drill, &format!("restore {path} --backup {id}"))?;
    trial.run_on_copy(drill, claim, "drill")?;
    // These would push production's backups out of a retention that the clusters shared.
    for _ in 0..RETENTION {
        volumes::cortenctl(drill, &format!("backup {path}"))?;
    }
    drill.kubectl(&format!("delete namespace {namespace} --wait=false"))?;
    restore(trial, claim, &id, "")
}
