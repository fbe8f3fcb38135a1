//! Updates the cpusets of running containers when the shared pool changes.

use std::collections::HashMap;

use cri_api::v1;
use daemon::Shutdown;
use daemon::backoff::Backoff;

use super::CpuManager;
use crate::cpuset::CpuSet;
use crate::runtime::{self, Cri};

/// Reconciles on every change until shutdown.
pub async fn run(cpus: &CpuManager, cri: &Cri, shutdown: Shutdown) {
    let mut changes = cpus.changes();
    let mut applied: HashMap<String, CpuSet> = HashMap::new();
    let mut retry = Backoff::default();
    // Running containers may have missed an update while the kubelet was down.
    let mut missed = true;
    loop {
        let pause =
            async { if missed { tokio::time::sleep(retry.next_delay()).await } else { std::future::pending().await } };
        tokio::select! {
            () = shutdown.wait() => return,
            changed = changes.changed() => if changed.is_err() { return },
            () = pause => {}
        }
        missed = match reconcile(cpus, cri, &mut applied).await {
            Ok(()) => false,
            Err(error) => {
                tracing::warn!(%error, "failed to update container cpusets");
                true
            }
        };
        if !missed {
            retry.reset();
        }
    }
}

async fn reconcile(cpus: &CpuManager, cri: &Cri, applied: &mut HashMap<String, CpuSet>) -> Result<(), runtime::Error> {
    let running = cri.running().await?;
    applied.retain(|id, _| running.iter().any(|c| c.0 == *id));
    let allowed = |uid: &str, name: &str| cpus.allowed(uid, name);
    for (id, set) in outdated(&running, applied, &allowed) {
        let resources = v1::LinuxContainerResources { cpuset_cpus: set.to_string(), ..Default::default() };
        cri.update(&id, resources).await?;
        applied.insert(id, set);
    }
    Ok(())
}

/// Returns the containers whose cpuset is out of date. `running` holds (ID, pod UID, name).
fn outdated(
    running: &[(String, String, String)],
    applied: &HashMap<String, CpuSet>,
    allowed: &dyn Fn(&str, &str) -> CpuSet,
) -> Vec<(String, CpuSet)> {
    let set = |(id, uid, name): &(String, String, String)| (id.clone(), allowed(uid, name));
    running.iter().map(set).filter(|(id, set)| !set.is_empty() && applied.get(id) != Some(set)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_outdated_cpusets_are_updated() {
        let running = ["a", "b", "c"].map(|id| (id.to_owned(), "u".to_owned(), id.to_owned()));
        let set = |text: &str| CpuSet::parse(text).unwrap();
        let applied = HashMap::from([("a".to_owned(), set("0-3")), ("b".to_owned(), set("0-1"))]);
        let allowed = |_: &str, name: &str| if name == "c" { CpuSet::default() } else { set("0-1") };
        assert_eq!(outdated(&running, &applied, &allowed), [("a".to_owned(), set("0-1"))]);
    }
}
