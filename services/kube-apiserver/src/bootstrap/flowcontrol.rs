//! Reconciles the default FlowSchemas and priority levels, feeds the stored ones to flow control, and maintains the
//! Dangling condition.
//!
//! As upstream, mandatory objects are always reset to their spec. Suggested ones are updated until an administrator
//! takes them over, which the annotation `apf.kubernetes.io/autoupdate-spec` records. [`plan`] decides without IO.

use super::Writer;
use crate::cache_controller::for_caches;
use crate::flowcontrol::FlowControl;
use crate::state::Shared;
use crate::storage::{Preconditions, Stored};
use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use api_resources::strategy::flow_defaults;
use api_resources::strategy::tree::{at, int_at, items, str_at};
use controller::All;
use daemon::Failure;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const ANNOTATION: &str = "apf.kubernetes.io/autoupdate-spec";
/// Interval at which seats are redistributed by demand (KEP-1040).
const ADJUST_INTERVAL: Duration = Duration::from_secs(10);

/// A write to one object.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    Create(Value),
    /// Sets the spec and the autoupdate annotation.
    Update(String, Value, bool),
    /// Sets only the autoupdate annotation.
    Annotate(String, bool),
    /// Deletes an object that is no longer a default.
    Delete(String),
    Condition(String, Value),
}

/// Returns upstream's schemas, and one that gives the other services of a node the level of its kubelet. They would
/// otherwise share `global-default` with people, and fill it whenever many nodes start.
fn default_schemas() -> Vec<Value> {
    let mut schemas = flow_defaults::flow_schemas();
    let groups = node_services::node_clients().map(|client| client.group);
    let subjects: Value = groups.map(|group| json!({"kind": "Group", "group": {"name": group}})).collect();
    let own = schemas.iter().find(|schema| schema["metadata"]["name"] == "system-nodes").cloned().map(|mut schema| {
        schema["metadata"]["name"] = "system-node-services".into();
        // An older server would otherwise delete it as a former default, as fast as this one creates it.
        schema["metadata"]["annotations"] = json!({ANNOTATION: "false"});
        schema["spec"]["rules"][0]["subjects"] = subjects;
        schema
    });
    schemas.extend(own);
    schemas
}

/// Returns the writes that reconcile `objects` with `defaults`.
pub fn plan(kind: &str, objects: &[Value], defaults: &[Value]) -> Vec<Action> {
    let mut actions = Vec::new();
    for desired in defaults {
        let name = str_at(desired, &["metadata", "name"]);
        match objects.iter().find(|o| str_at(o, &["metadata", "name"]) == name) {
            None => {
                let mut object = desired.clone();
                object["metadata"]["annotations"] =
                    json!({ANNOTATION: auto_updates(desired).unwrap_or(true).to_string()});
                actions.push(Action::Create(object));
            }
            Some(found) => actions.extend(reconcile_object(kind, name, found, desired)),
        }
    }
    let is_default = |name: &str| defaults.iter().any(|d| str_at(d, &["metadata", "name"]) == name);
    let stale =
        objects.iter().filter(|o| !is_default(str_at(o, &["metadata", "name"])) && auto_updates(o) == Some(true));
    actions.extend(stale.map(|o| Action::Delete(str_at(o, &["metadata", "name"]).to_owned())));
    actions
}

fn reconcile_object(kind: &str, name: &str, found: &Value, desired: &Value) -> Option<Action> {
    let spec = &found["spec"];
    let fixed = flow_defaults::fixed_spec(kind, name, spec);
    // Without the annotation, only a never-edited object is updated.
    let auto_update = fixed.is_some()
        || auto_updates(found).unwrap_or_else(|| int_at(found, &["metadata", "generation"]).unwrap_or(1) == 1);
    let desired = fixed.unwrap_or_else(|| desired["spec"].clone());
    match (auto_update && *spec != desired, auto_updates(found) != Some(auto_update)) {
        (true, _) => Some(Action::Update(name.to_owned(), desired, auto_update)),
        (false, true) => Some(Action::Annotate(name.to_owned(), auto_update)),
        (false, false) => None,
    }
}

/// Parses the autoupdate annotation; `None` if it is missing or invalid.
fn auto_updates(object: &Value) -> Option<bool> {
    str_at(object, &["metadata", "annotations", ANNOTATION]).parse().ok()
}

/// Returns updates for schemas whose Dangling condition is missing or outdated.
pub fn conditions(schemas: &[Value], levels: &[Value], now: &str) -> Vec<Action> {
    let condition = |schema: &Value| {
        let level = str_at(schema, &["spec", "priorityLevelConfiguration", "name"]);
        let exists = levels.iter().any(|l| str_at(l, &["metadata", "name"]) == level);
        let about = format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?}");
        let (status, reason, message) = match exists {
            true => ("False", "Found", format!("{about} and it exists")),
            false => ("True", "NotFound", format!("{about} but there is no such object")),
        };
        let has = items(schema, &["status", "conditions"]).iter().any(|c| {
            c["type"] == "Dangling" && c["status"] == status && c["reason"] == reason && c["message"] == message
        });
        let condition = json!({"type": "Dangling", "status": status, "lastTransitionTime": now, "reason": reason, "message": message});
        (!has).then(|| Action::Condition(str_at(schema, &["metadata", "name"]).to_owned(), condition))
    };
    schemas.iter().filter_map(condition).collect()
}

pub async fn run(state: Shared) {
    let Some(control) = state.limiter.flow_control() else { return state.shutdown.wait().await };
    let rows = [state.resource(GROUP, "v1", "prioritylevelconfigurations"), state.resource(GROUP, "v1", "flowschemas")];
    let [Some(levels), Some(schemas)] = rows else { return };
    let caches = [levels, schemas].map(|res| state.storage.cache(res));
    let reconcile = async |All| {
        sync(&state, control, levels, schemas).await.map_err(Failure::from)?;
        Ok(controller::Action::AwaitChange)
    };
    let adjusting = async {
        let mut interval = tokio::time::interval(ADJUST_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            control.adjust();
        }
    };
    let running = async {
        let controller = for_caches("priority_and_fairness_config_queue", &caches).await;
        tokio::join!(controller.run(reconcile), adjusting);
    };
    tokio::select! {
        () = state.shutdown.wait() => {}
        () = running => {}
    }
}

async fn sync(state: &Shared, control: &FlowControl, levels: &Resource, schemas: &Resource) -> Result<(), ApiError> {
    let read = |res| -> Vec<Value> { state.storage.cached(res).iter().map(|o: &Arc<Stored>| o.object()).collect() };
    let found_levels = read(levels);
    let found_schemas = read(schemas);
    control.configure(&found_levels, &found_schemas);
    let writer = Writer::new(state);
    for action in plan(levels.kind(), &found_levels, &flow_defaults::priority_levels()) {
        execute(state, &writer, levels, action).await?;
    }
    let for_schemas = plan(schemas.kind(), &found_schemas, &default_schemas());
    // Newly created schemas get their condition in the next round.
    for action in for_schemas.into_iter().chain(conditions(&found_schemas, &found_levels, writer.now())) {
        execute(state, &writer, schemas, action).await?;
    }
    Ok(())
}

async fn execute(state: &Shared, writer: &Writer<'_>, res: &Resource, action: Action) -> Result<(), ApiError> {
    let (name, spec, auto_update, condition) = match action {
        Action::Create(object) => return writer.ensure(GROUP, res.plural(), object).await.map(drop),
        Action::Delete(name) => {
            return match state.storage.delete(res, "", &name, &Preconditions::default()).await {
                Err(e) if e.reason() != "NotFound" => Err(e),
                _ => Ok(()),
            };
        }
        Action::Update(name, spec, auto_update) => (name, Some(spec), Some(auto_update), None),
        Action::Annotate(name, auto_update) => (name, None, Some(auto_update), None),
        Action::Condition(name, condition) => (name, None, None, Some(condition)),
    };
    let change = |mut object: Value| {
        if let Some(spec) = &spec {
            object["spec"] = spec.clone();
            let generation = int_at(&object, &["metadata", "generation"]).unwrap_or(0);
            object["metadata"]["generation"] = json!(generation + 1);
        }
        if let Some(auto_update) = auto_update {
            object["metadata"]["annotations"][ANNOTATION] = json!(auto_update.to_string());
        }
        if let Some(condition) = &condition {
            set_condition(&mut object, condition);
        }
        Ok(object)
    };
    match state.storage.guaranteed_update(res, "", &name, &Preconditions::default(), change).await {
        // NotFound means that it was deleted concurrently.
        Err(e) if e.reason() != "NotFound" => Err(e),
        _ => Ok(()),
    }
}

fn set_condition(object: &mut Value, condition: &Value) {
    let mut conditions: Vec<Value> = items(object, &["status", "conditions"]).to_vec();
    let mut condition = condition.clone();
    if let Some(old) = conditions.iter().find(|c| c["type"] == condition["type"] && c["status"] == condition["status"])
        && let Some(time) = at(old, &["lastTransitionTime"])
    {
        condition["lastTransitionTime"] = time.clone();
    }
    conditions.retain(|c| c["type"] != condition["type"]);
    conditions.push(condition);
    object["status"]["conditions"] = json!(conditions);
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: &str = "PriorityLevelConfiguration";

    fn stored(name: &str, annotation: Option<&str>, generation: i64, shares: i64) -> Value {
        let mut object =
            flow_defaults::priority_levels().into_iter().find(|o| o["metadata"]["name"] == name).expect("one");
        object["metadata"]["generation"] = json!(generation);
        if let Some(text) = annotation {
            object["metadata"]["annotations"] = json!({ANNOTATION: text});
        }
        if shares > 0 {
            object["spec"]["limited"]["nominalConcurrencyShares"] = json!(shares);
        }
        object
    }

    #[test]
    fn suggested_objects_auto_update_until_edited() {
        let desired: Vec<Value> = flow_defaults::priority_levels();
        let system = desired.iter().find(|o| o["metadata"]["name"] == "system").expect("one").clone();
        let name = || "system".to_owned();
        let update = |auto_update| vec![Action::Update(name(), system["spec"].clone(), auto_update)];
        let table = [
            ("as it should be", stored("system", Some("true"), 1, 0), vec![]),
            ("an older version", stored("system", Some("true"), 3, 7), update(true)),
            ("edited, and said so", stored("system", Some("false"), 3, 7), vec![]),
            ("never edited, not said", stored("system", None, 1, 7), update(true)),
            ("edited, not said", stored("system", None, 2, 7), vec![Action::Annotate(name(), false)]),
            ("nonsense", stored("system", Some("maybe"), 1, 0), vec![Action::Annotate(name(), true)]),
        ];
        for (case, object, want) in table {
            assert_eq!(plan(KIND, &[object], std::slice::from_ref(&system)), want, "{case}");
        }
    }

    #[test]
    fn mandatory_objects_are_repaired_and_created() {
        let desired: Vec<Value> = flow_defaults::priority_levels();
        let fixed = desired.iter().find(|o| o["metadata"]["name"] == "catch-all").expect("one").clone();
        let got = plan(KIND, &[stored("catch-all", Some("false"), 4, 99)], std::slice::from_ref(&fixed));
        assert_eq!(got, [Action::Update("catch-all".into(), fixed["spec"].clone(), true)]);
        let actions = plan(KIND, &[], &desired);
        assert_eq!(actions.len(), 8);
        assert!(actions.iter().all(|a| matches!(a, Action::Create(o) if auto_updates(o) == Some(true))));
        let mut old = stored("system", Some("true"), 1, 0);
        old["metadata"]["name"] = json!("gone");
        let mut own = old.clone();
        own["metadata"] = json!({"name": "own"});
        assert_eq!(plan(KIND, &[old, own], &[]), [Action::Delete("gone".into())]);
    }

    #[test]
    fn schemas_without_their_level_dangle() {
        let schema = json!({"metadata": {"name": "f"}, "spec": {"priorityLevelConfiguration": {"name": "l"}}});
        let level = json!({"metadata": {"name": "l"}});
        let [Action::Condition(_, condition)] = &conditions(std::slice::from_ref(&schema), &[], "now")[..] else {
            panic!("one")
        };
        assert_eq!((condition["status"].as_str(), condition["reason"].as_str()), (Some("True"), Some("NotFound")));
        let mut marked = schema;
        set_condition(&mut marked, condition);
        assert_eq!(conditions(std::slice::from_ref(&marked), &[], "later"), []);
        let [Action::Condition(_, found)] = &conditions(std::slice::from_ref(&marked), &[level], "later")[..] else {
            panic!("one")
        };
        set_condition(&mut marked, found);
        assert_eq!(marked["status"]["conditions"].as_array().map(Vec::len), Some(1));
        assert_eq!(
            marked["status"]["conditions"][0]["message"],
            "This FlowSchema references the PriorityLevelConfiguration object named \"l\" and it exists"
        );
    }

    #[test]
    fn a_server_that_lacks_our_schema_leaves_it_alone() {
        let created = plan("FlowSchema", &[], &default_schemas()).into_iter().map(|action| match action {
            Action::Create(schema) => schema,
            other => panic!("{other:?}"),
        });
        let created: Vec<Value> = created.collect();
        assert_eq!(plan("FlowSchema", &created, &flow_defaults::flow_schemas()), []);
        assert_eq!(plan("FlowSchema", &created, &default_schemas()), []);
    }
}
