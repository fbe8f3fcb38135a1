//! Reads the section `cluster.drill`, and refuses the settings by which a drill would disturb production.

use crate::config::{Cluster, Drill, Machine};
use crate::reader::{Field, Map};
use crate::settings::distinct;
use crate::values::{self, Invalid};

pub(super) fn read(map: Map<'_>) -> Drill {
    let namespaces = distinct(&map.items("namespaces"), |field| field.parse(namespace));
    map.finish();
    Drill { namespaces }
}

fn namespace(text: &str) -> Result<String, Invalid> {
    if text == "*" || (!text.contains('.') && values::dns_name(text).is_ok()) {
        Ok(text.to_owned())
    } else {
        Err("is neither the name of a namespace nor *".into())
    }
}

/// Checks the section `machine` of a drill.
pub(super) fn check_machine(section: &Field<'_>, machine: &Machine) {
    if machine.network.bgp.is_some() {
        refuse(section, &["network", "bgp"], "the drill would announce production's addresses; remove it");
    }
}

/// Checks the section `cluster` of a drill.
pub(super) fn check_cluster(section: &Field<'_>, cluster: &Cluster) {
    if cluster.storage.backups.as_ref().is_some_and(|backups| !backups.read_only) {
        let reason = "the drill would write to production's backups; set cluster.storage.backups.readOnly to true";
        refuse(section, &["storage", "backups"], reason);
    }
    if cluster.snapshots.as_ref().is_some_and(|snapshots| snapshots.s3.is_some()) {
        refuse(section, &["snapshots", "s3"], "the drill would write to production's bucket; remove it");
    }
    if cluster.machines_enabled {
        refuse(section, &["machines", "enabled"], "the drill would control production's servers; remove it");
    }
    if section.json()["loadBalancerPools"].get(0).is_some() {
        refuse(section, &["loadBalancerPools"], "a drill has no load balancer; remove it, and use node ports");
    }
}

/// Rejects the field at `path` below `section`.
fn refuse(section: &Field<'_>, path: &[&'static str], reason: &str) {
    let field = path.iter().try_fold(section.clone(), |parent, name| parent.map().optional(name));
    field.as_ref().unwrap_or(section).reject(format!("cannot be combined with cluster.drill: {reason}"));
}
