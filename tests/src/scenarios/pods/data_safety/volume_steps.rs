//! The steps that snapshot, expand, delete and move a claim.

use anyhow::{Context as _, Result, ensure};
use apimachinery::quantity::Quantity;
use serde_json::json;

use super::faults;
use super::lines::Lines;
use super::plan::{Claim, Event, Interruption, Machine};
use super::trial::Trial;
use crate::scenarios::pods::local_storage::lab;
use crate::support::volumes;

const GROWTH_BYTES: i64 = 32 << 20;

pub fn snapshot(trial: &mut Trial<'_>, claim: Claim) -> Result<()> {
    let name = trial.take_snapshot(claim)?;
    let size = trial.kubectl(&format!("get volumesnapshot {name} -o jsonpath={{.status.restoreSize}}"))?;
    let mut copy = trial.claim_manifest(claim);
    copy["metadata"]["name"] = name.as_str().into();
    copy["spec"]["resources"]["requests"]["storage"] = size.into();
    copy["spec"]["dataSource"] = lab::snapshot_source(&name);
    trial.create(trial.context, vec![copy])?;
    trial.check_copy(&name, &name)
}

pub fn expand(trial: &Trial<'_>, claim: Claim) -> Result<()> {
    let capacity = || {
        let text = trial.kubectl(&format!("get pvc {claim} -o jsonpath={{.status.capacity.storage}}"))?;
        anyhow::Ok(Quantity::parse(&text).ok().with_context(|| format!("the capacity is {text:?}"))?.value())
    };
    let wanted = capacity()? + GROWTH_BYTES;
    let patch = json!({"spec": {"resources": {"requests": {"storage": wanted.to_string()}}}});
    trial.kubectl(&format!("patch pvc {claim} --patch={patch}"))?;
    volumes::wait(trial.context, "the new capacity", || {
        let found = capacity()?;
        ensure!(found >= wanted, "the claim has {found} bytes instead of {wanted}");
        Ok(())
    })
}

pub fn undelete(trial: &mut Trial<'_>, claim: Claim) -> Result<()> {
    delete(trial, claim)?;
    let command = format!("undelete {} --volume {}", trial.path(claim), trial.places[claim].volume);
    volumes::cortenctl(trial.context, &command).map(drop)
}

/// The next convergence creates the claim again.
pub fn recreate(trial: &mut Trial<'_>, claim: Claim) -> Result<()> {
    delete(trial, claim)?;
    trial.checker.deleted(claim);
    trial.places.remove(claim);
    Ok(())
}

fn delete(trial: &mut Trial<'_>, claim: Claim) -> Result<()> {
    trial.stop(&[claim])?;
    let limit = volumes::limit(trial.context).as_secs();
    trial.kubectl(&format!("delete pvc {claim} --timeout={limit}s"))?;
    let volume = &trial.places[claim].volume;
    trial.kubectl(&format!("wait --for=delete localvolume/{volume} --timeout={limit}s")).map(drop)
}

pub fn move_claim(trial: &mut Trial<'_>, claim: Claim, interruption: Option<Interruption>) -> Result<()> {
    let to = if trial.places[claim].machine == Machine::Worker { Machine::ControlPlane } else { Machine::Worker };
    trial.stop(&[claim])?;
    let Some(Interruption { after_lines, event }) = interruption else {
        return volumes::cortenctl(trial.context, &move_command(trial, claim, to)).map(drop);
    };
    let (target, progress) = start_move(trial, claim, to)?;
    for _ in 1..after_lines {
        progress.read()?;
    }
    // The move goes on without its command.
    drop(progress);
    match event {
        Event::Abort => abort(trial, &target)?,
        Event::StoreSnapshot => trial.snapshot_store()?,
        Event::PowerCut(machine) => faults::cut_power(trial, machine)?,
        Event::Partition => faults::partition(trial)?,
    }
    wait_for_end_of_moves(trial)
}

pub fn abort_held_move(trial: &mut Trial<'_>, claim: Claim) -> Result<()> {
    // The target must be the worker, because the control plane's local-storage also runs the controller.
    if trial.places[claim].machine == Machine::Worker {
        move_claim(trial, claim, None)?;
        trial.converge()?;
    }
    trial.stop(&[claim])?;
    let worker = trial.site.node(Machine::Worker);
    trial.context.cortenctl_on(worker, &["services", "stop", "local-storage"])?;
    let (target, progress) = start_move(trial, claim, Machine::Worker)?;
    // The command reports this once the final backup is complete.
    while !progress.read()?.context("the move has ended without its target")?.contains("restoring on") {}
    trial.snapshot_store()?;
    abort(trial, &target)?;
    wait_for_end_of_moves(trial)?;
    trial.context.cortenctl_on(worker, &["services", "start", "local-storage"]).map(drop)
}

fn move_command(trial: &Trial<'_>, claim: Claim, to: Machine) -> String {
    format!("move {} --to {}", trial.path(claim), trial.site.node(to).name)
}

/// Returns the new LocalVolume, and the command's progress after its first line.
fn start_move(trial: &Trial<'_>, claim: Claim, to: Machine) -> Result<(String, Lines)> {
    let mut command = trial.site.cortenctl();
    command.arg("volumes").args(move_command(trial, claim, to).split(' '));
    let progress = Lines::of(&mut command, volumes::limit(trial.context))?;
    let line = progress.read()?.context("the move was refused")?;
    let target = line.split('`').find_map(|part| part.strip_prefix("kubectl delete localvolume "));
    Ok((target.with_context(|| format!("no way to abort the move: {line}"))?.to_owned(), progress))
}

fn abort(trial: &Trial<'_>, target: &str) -> Result<()> {
    trial.kubectl(&format!("delete localvolume {target} --wait=false")).map(drop)
}

fn wait_for_end_of_moves(trial: &Trial<'_>) -> Result<()> {
    volumes::wait(trial.context, "the end of the move", || {
        let replaced = trial.kubectl("get localvolumes -o jsonpath={.items[*].spec.replaces}")?;
        ensure!(replaced.is_empty(), "{replaced} is being replaced");
        Ok(())
    })
}
