//! The health check `drill`, which says that the cluster is a restore drill, and so explains why its pods do not start.

use machine_config::Drill;

use super::{Status, Verdict};
use crate::config::Running;

pub(super) async fn check(running: &Running) -> Option<Verdict> {
    running.config.cluster.drill.as_ref().map(|drill| (Status::Ok, describe(drill)))
}

fn describe(drill: &Drill) -> String {
    let pods = if drill.namespaces.is_empty() {
        "no pods start until cluster.drill.namespaces lists their namespace".to_owned()
    } else if drill.namespaces.iter().any(|name| name == "*") {
        "pods start in all namespaces".to_owned()
    } else {
        format!("pods start only in {}", drill.namespaces.join(", "))
    };
    format!("this cluster is a restore drill: {pods}")
}
