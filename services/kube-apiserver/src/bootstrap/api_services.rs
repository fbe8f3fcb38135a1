//! The APIServices of the group versions that this server serves itself: created at the start for built-in resources,
//! and kept in line with the CustomResourceDefinitions.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_resources::discovery::Priority;
use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use apimachinery::meta;
use controller::All;
use daemon::Failure;
use futures_util::{TryFutureExt, stream};
use serde_json::{Value, json};

use super::{Writer, write_all};
use crate::cache_controller::for_caches;
use crate::state::{Shared, State};
use crate::storage::Preconditions;
use crate::storage::scope::Scope;

/// The aggregator's own group, which needs no APIService.
const GROUP: &str = "apiregistration.k8s.io";
const PLURAL: &str = "apiservices";
/// Its value is `onstart` or `true`. Only with the latter is the object changed back and deleted.
const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

#[derive(Debug, PartialEq)]
enum Action {
    /// Creates the object, or restores the spec of the existing one.
    Write(Value),
    Delete {
        name: String,
        resource_version: String,
    },
}

/// Creates the missing APIServices of the built-in resources.
pub async fn create_builtin(writer: &Writer<'_>) -> Result<(), ApiError> {
    let builtin = writer.state.storage.builtin_registry().resources().iter().filter(|res| res.group() != GROUP);
    write_all(desired(builtin).into_values(), |object| writer.ensure(GROUP, PLURAL, object).map_ok(drop)).await
}

/// Reconciles the APIServices of custom resources until shutdown. The registry must have them all by now.
pub async fn run(state: Shared) {
    let Ok(res) = state.storage.require(GROUP, PLURAL) else { return };
    let cache = state.storage.cache(res);
    let reconcile = async |All| {
        let (stored, ..) = cache.snapshot_and_cursor(&Scope::All);
        let existing: Vec<Value> = stored.iter().map(|stored| stored.object()).collect();
        let actions = plan(desired(state.storage.registry().custom().iter()), existing);
        write_all(actions, |action| perform(&state, res, action)).await.map_err(Failure::from)?;
        Ok(controller::Action::AwaitChange)
    };
    let registry_changes = stream::unfold(state.storage.registry_changes(), async |mut changes| {
        changes.changed().await.ok()?;
        Some((All, changes))
    });
    let running = async {
        let controller = for_caches("autoregister", std::slice::from_ref(&cache)).await;
        controller.reconcile_on(registry_changes).run(reconcile).await;
    };
    tokio::select! {
        () = state.shutdown.wait() => {}
        () = running => {}
    }
}

/// Builds the APIServices of some resources, by name.
fn desired<'a>(resources: impl Iterator<Item = &'a Arc<Resource>>) -> BTreeMap<String, Value> {
    let by_name: BTreeMap<_, _> = resources.map(|res| (format!("{}.{}", res.version(), res.group()), res)).collect();
    let object = |(name, res): (String, &Arc<Resource>)| {
        let Priority { group, version } = Priority::of(res);
        let mut spec = json!({"version": res.version(), "groupPriorityMinimum": group, "versionPriority": version});
        if !res.group().is_empty() {
            spec["group"] = res.group().into();
        }
        let labels = json!({AUTOMANAGED: if res.custom.is_some() { "true" } else { "onstart" }});
        let object = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "spec": spec,
            "metadata": {"name": name, "labels": labels}});
        (name, object)
    };
    by_name.into_iter().map(object).collect()
}

fn is_managed(object: &Value) -> bool {
    meta::label(object, AUTOMANAGED) == Some("true") && meta::deletion_timestamp(object).is_none()
}

fn plan(mut desired: BTreeMap<String, Value>, existing: Vec<Value>) -> Vec<Action> {
    let mut actions = Vec::new();
    for object in existing {
        let name = meta::name(&object).to_owned();
        let resource_version = meta::resource_version(&object).to_owned();
        match desired.remove(&name) {
            _ if !is_managed(&object) => {}
            Some(wanted) if wanted["spec"] == object["spec"] => {}
            Some(wanted) => actions.push(Action::Write(wanted)),
            None => actions.push(Action::Delete { name, resource_version }),
        }
    }
    actions.extend(desired.into_values().map(Action::Write));
    actions
}

async fn perform(state: &State, res: &Resource, action: Action) -> Result<(), ApiError> {
    let restore = |object: &mut Value, wanted: &Value| {
        if is_managed(object) {
            object["spec"] = wanted["spec"].clone();
        }
    };
    let outcome = match action {
        Action::Write(wanted) => Writer::new(state).reconcile(GROUP, PLURAL, wanted, restore).await,
        Action::Delete { name, resource_version } => {
            let unchanged = Preconditions { uid: None, resource_version: Some(resource_version) };
            state.storage.delete(res, "", &name, &unchanged).await.map(drop)
        }
    };
    // The change that got in between causes another round.
    outcome.or_else(|error| if matches!(error.code(), 404 | 409) { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::lookup;
    use api_resources::registry::Registry;

    #[test]
    fn the_builtin_objects_are_valid() {
        let objects = desired(Registry::builtin().resources().iter().filter(|res| res.group() != GROUP));
        assert_eq!(
            objects["v1."]["spec"],
            json!({"version": "v1", "groupPriorityMinimum": 18_000, "versionPriority": 1})
        );
        assert_eq!(objects["v2.autoscaling"]["spec"]["versionPriority"], 30);
        let strategy = lookup(GROUP, "v1", PLURAL).expect("in the table").strategy;
        objects.values().for_each(|object| assert_eq!(strategy.validate_create(object), [], "{object}"));
    }

    #[test]
    fn only_managed_objects_are_changed() {
        let object =
            |label: &str, spec: u8| json!({"metadata": {"name": "a", "labels": {AUTOMANAGED: label}}, "spec": spec});
        let wanted = object("true", 1);
        let write = Action::Write(wanted.clone());
        let delete = Action::Delete { name: "a".into(), resource_version: "".into() };
        for (is_served, existing, want) in [
            (true, None, Some(&write)),
            (true, Some(object("true", 1)), None),
            (true, Some(object("true", 2)), Some(&write)),
            (true, Some(object("", 2)), None),
            (false, Some(object("true", 1)), Some(&delete)),
            (false, Some(object("onstart", 1)), None),
        ] {
            let desired = is_served.then(|| ("a".to_owned(), wanted.clone())).into_iter().collect();
            assert_eq!(plan(desired, existing.clone().into_iter().collect()).first(), want, "{existing:?}");
        }
    }
}
