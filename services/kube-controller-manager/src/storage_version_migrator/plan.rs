//! The phases of a StorageVersionMigration, and the objects that it has to rewrite.

use apimachinery::tree;
use serde_json::{Value, json};

use crate::object;

/// The condition of a CustomResourceDefinition that names the migration and the generation that it began with.
const MIGRATING: &str = "StorageMigrating";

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

/// Returns the fields of a definition's status that change when a migration begins.
pub fn begin_on_definition(crd: &Value, migration: &str, now: &str) -> Value {
    definition_status(crd, "True", "MigrationRunning", &running(migration), now)
}

/// Returns those that change when it ends; nothing if a later migration has taken over.
pub fn end_on_definition(crd: &Value, migration: &str, succeeded: bool, now: &str) -> Option<Value> {
    let conditions = tree::items(crd, &["status", "conditions"]);
    let begun = conditions.iter().find(|c| c["type"] == MIGRATING && c["message"] == running(migration))?;
    if !succeeded {
        return Some(definition_status(crd, "False", "MigrationFailed", "The migration has failed", now));
    }
    let success = |rest| {
        definition_status(crd, "False", "MigrationSucceeded", &format!("The migration has succeeded {rest}"), now)
    };
    if begun["observedGeneration"] != crd["metadata"]["generation"] {
        return Some(success("but the stored versions have not been updated due to a generation mismatch"));
    }
    let storage = tree::items(crd, &["spec", "versions"]).iter().find(|version| version["storage"] == true)?;
    let mut status = success("and the stored versions have been updated");
    status["storedVersions"] = json!([storage["name"]]);
    Some(status)
}

fn running(migration: &str) -> String {
    format!("Migration {migration} is running")
}

fn definition_status(crd: &Value, status: &str, reason: &str, message: &str, now: &str) -> Value {
    let mut conditions = tree::items(crd, &["status", "conditions"]).to_vec();
    conditions.retain(|condition| condition["type"] != MIGRATING);
    conditions.push(json!({"type": MIGRATING, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": now, "observedGeneration": crd["metadata"]["generation"]}));
    json!({"conditions": conditions})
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
    fn stored_versions_are_trimmed_only_after_success_with_an_unchanged_definition() {
        let versions = json!([{"name": "v1", "storage": false}, {"name": "v2", "storage": true}]);
        let mut crd = json!({"metadata": {"generation": 2}, "spec": {"versions": versions}});
        crd["status"] = begin_on_definition(&crd, "m", "t1");
        for (migration, succeeded, generation, want) in [
            ("m", true, 2, Some(json!(["v2"]))),
            ("m", false, 2, Some(Value::Null)),
            ("m", true, 3, Some(Value::Null)),
            ("earlier", true, 2, None),
        ] {
            crd["metadata"]["generation"] = generation.into();
            let status = end_on_definition(&crd, migration, succeeded, "t2");
            assert_eq!(status.map(|status| status["storedVersions"].clone()), want);
        }
    }

    #[test]
    fn later_writes_need_no_migration() {
        for (version, want) in [("6", true), ("7", true), ("8", false), ("opaque", true)] {
            assert_eq!(predates(&json!({"metadata": {"resourceVersion": version}}), 7), want, "{version}");
        }
    }
}
