//! The phases of a StorageVersionMigration, and the objects that it has to rewrite.

use apimachinery::tree;
use serde_json::{Value, json};

use crate::object;

pub enum Phase {
    /// Holds the resource version at which the migration starts.
    Running(String),
    Succeeded,
    Failed(&'static str),
}

pub fn is_finished(migration: &Value) -> bool {
    let conditions = tree::items(migration, &["status", "conditions"]);
    conditions.iter().any(|c| c["status"] == "True" && (c["type"] == "Succeeded" || c["type"] == "Failed"))
}

/// Returns the resource version at which the migration started, if it has.
pub fn start(migration: &Value) -> Option<u64> {
    tree::str_at(migration, &["status", "resourceVersion"]).parse().ok()
}

/// Tells whether an object may have been written last before the migration started.
pub fn predates(object: &Value, start: u64) -> bool {
    tree::str_at(object, &["metadata", "resourceVersion"]).parse().ok().is_none_or(|version: u64| version <= start)
}

/// Tells whether a request that got this status code would get it again.
pub fn is_permanent(code: u16) -> bool {
    (400..500).contains(&code) && ![401, 408, 410, 429].contains(&code)
}

/// Returns the migration with the status of that phase.
pub fn enter(migration: &Value, phase: &Phase, now: &str) -> Value {
    let mut next = migration.clone();
    let (kind, reason, message) = match phase {
        Phase::Running(version) => {
            next["status"]["resourceVersion"] = version.as_str().into();
            ("Running", "StorageVersionMigrationInProgress", "")
        }
        Phase::Succeeded => ("Succeeded", "StorageVersionMigrationSucceeded", ""),
        Phase::Failed(message) => ("Failed", "StorageVersionMigrationFailed", *message),
    };
    let mut conditions = tree::items(migration, &["status", "conditions"]).to_vec();
    // The second condition replaces the first while the migration runs.
    for (kind, status) in [("Running", "False"), (kind, "True")] {
        let condition = json!({"type": kind, "status": status, "reason": reason, "message": message});
        object::set_condition(&mut conditions, condition, now);
    }
    next["status"]["conditions"] = conditions.into();
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_migration_runs_and_then_ends() {
        let running = enter(&json!({}), &Phase::Running("7".to_owned()), "t1");
        assert_eq!((start(&running), is_finished(&running)), (Some(7), false));
        assert_eq!(running["status"]["conditions"][0]["status"], "True");
        for phase in [Phase::Succeeded, Phase::Failed("no")] {
            let ended = enter(&running, &phase, "t2");
            assert_eq!((start(&ended), is_finished(&ended)), (Some(7), true));
            assert_eq!(ended["status"]["conditions"][0]["status"], "False");
        }
    }

    #[test]
    fn later_writes_need_no_migration() {
        for (version, want) in [("6", true), ("7", true), ("8", false), ("opaque", true)] {
            assert_eq!(predates(&json!({"metadata": {"resourceVersion": version}}), 7), want, "{version}");
        }
    }
}
