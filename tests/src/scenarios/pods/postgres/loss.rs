//! The worker loses its power and later its disk.

use anyhow::{Result, ensure};
use qemu::Node;
use qemu::kubectl::with_deadline;

use super::database::{self, CLAIM, POD};
use crate::context::Context;
use crate::scenarios::operations::health;
use crate::support::volumes;

pub fn cut_power(context: &Context, worker: &Node) -> Result<()> {
    let acknowledged = database::cut_power(context, worker)?;
    wait_for_way_out(context, &["VolumeUnreachable"])?;
    context.driver().power_on(&context.cluster, worker, &context.artifacts)?;
    let limit = volumes::limit(context).as_secs();
    context.kubectl(&format!("wait --for=condition=Ready node/{} --timeout={limit}s", worker.name))?;
    database::verify(context, POD, acknowledged).map(drop)
}

pub fn reset(context: &Context, worker: &Node) -> Result<()> {
    context.kubectl(&format!("delete events --field-selector=involvedObject.name={CLAIM}"))?;
    ensure_asks_about_claim(context, &["-n", &worker.machine_endpoint(), "reset"])?;
    context.cortenctl_on(worker, &["reset"])?;
    // In QEMU it would come back, since its configuration is on the kernel's command line.
    context.driver().power_off(&context.cluster, worker)?;
    wait_for_way_out(context, &["VolumeLost", "VolumeUnreachable"])
}

pub fn restore(context: &Context, worker: &Node, backed_up: u64) -> Result<()> {
    // The reset has deleted the worker's Node, so only the control plane can still report the volume.
    ensure_asks_about_claim(context, &["remove-worker", &worker.name])?;
    health::expect(context, "volumes", "Warning", &format!("`cortenctl volumes restore default/{CLAIM}"))?;
    let node = &context.node().name;
    volumes::cortenctl(context, &format!("restore default/{CLAIM} --to {node}"))?;
    database::verify(context, POD, backed_up)?;
    let found = context.kubectl(&format!("get pod {POD} -o jsonpath={{.spec.nodeName}}"))?;
    ensure!(found == *node, "{POD} runs on {found}");
    // The worker had a second claim, which stays unreachable.
    volumes::wait(context, "a warning about the other claim alone", || {
        let line = context.health_check(context.node(), "volumes");
        ensure!(line.contains("default/notes is unreachable") && !line.contains(CLAIM), "{line}");
        Ok(())
    })
}

/// Runs a command without confirming it, and expects that it has named the claim.
fn ensure_asks_about_claim(context: &Context, args: &[&str]) -> Result<()> {
    let mut command = qemu::kubectl::cortenctl(&context.cluster, &context.artifacts.cortenctl());
    let unconfirmed = with_deadline(command.args(args), volumes::limit(context)).output()?;
    let said = String::from_utf8_lossy(&[unconfirmed.stdout, unconfirmed.stderr].concat()).into_owned();
    ensure!(!unconfirmed.status.success() && said.contains(CLAIM), "{args:?} does not ask about {CLAIM}: {said}");
    Ok(())
}

fn wait_for_way_out(context: &Context, reasons: &[&str]) -> Result<()> {
    let columns = "custom-columns=REASON:.reason,MESSAGE:.message";
    volumes::wait(context, &format!("an Event of {reasons:?} that names the way out"), || {
        let events =
            context.kubectl(&format!("get events --field-selector=involvedObject.name={CLAIM} -o {columns}"))?;
        let has_reason = |line: &&str| reasons.iter().any(|reason| line.starts_with(reason));
        ensure!(events.lines().filter(has_reason).any(|line| line.contains("cortenctl volumes restore")), "{events}");
        Ok(())
    })
}
