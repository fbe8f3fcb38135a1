//! autoscaling/v1 Scale of anything with spec.replicas, and of custom resources that say where their replicas are.

use super::super::decode::Expected;
use super::super::field_manager::{self, FieldManager};
use super::super::update::{Change, check_name, patch_field_manager};
use super::super::{Target, decode, encode, read};
use crate::context::Call;
use crate::storage::Preconditions;
use crate::transport::body;
use crate::transport::body::{Request, Response};
use api_resources::custom::ScalePaths;
use api_resources::errors::{ApiError, FieldError};
use api_resources::patch;
use api_resources::resource::Resource;
use apimachinery::meta;
use apimachinery::selector::LabelSelector;
use serde_json::{Value, json};

const GROUP: &str = "autoscaling";
const VERSION: &str = "v1";
const KIND: &str = "Scale";
const SCALE: Expected<'_> = Expected::builtin(GROUP, VERSION, KIND);

pub async fn get(call: &Call, target: &Target) -> Result<Response, ApiError> {
    let object = read::find(call, target).await?;
    let scale = scale_of(&target.res, &object.object())?;
    if let Some(paths) = paths(&target.res).filter(|_| scale["spec"]["replicas"].is_null()) {
        return Err(ApiError::internal(format!("the spec replicas field {:?} does not exist", paths.spec_replicas)));
    }
    encode::scale(call, &scale, object.revision)
}

pub async fn put(call: &Call, target: &Target, request: Request) -> Result<Response, ApiError> {
    let scale = decode::object(call, request, GROUP, VERSION, KIND).await?.object;
    write(call, target, FieldManager::of(call, "UpdateOptions")?, |_| Ok(scale.clone())).await
}

pub async fn patch(call: &Call, target: &Target, request: Request) -> Result<Response, ApiError> {
    let kind = patch::Kind::of(call.header(http::header::CONTENT_TYPE), target.res.custom.is_none())?;
    let text = body::read(request.into_body()).await?;
    if kind == patch::Kind::Apply {
        return apply(call, target, &text).await;
    }
    let field_manager = patch_field_manager(call)?;
    let patch = patch::Patch::parse(kind, &text, GROUP, VERSION, KIND)?;
    write(call, target, field_manager, |current| {
        let (scale, _) = decode::patched(call, &patch, current, SCALE)?;
        let unset = [current, &scale].iter().all(|scale| scale["spec"]["replicas"].is_null());
        match paths(&target.res).filter(|_| unset) {
            Some(paths) => {
                Err(ApiError::bad_request(format!("the spec replicas field {:?} cannot be empty", paths.spec_replicas)))
            }
            None => Ok(scale),
        }
    })
    .await
}

/// Applies a Scale as a server-side apply of the parent's replicas.
async fn apply(call: &Call, target: &Target, text: &[u8]) -> Result<Response, ApiError> {
    let res = &target.res;
    let manager = field_manager::apply_manager(call)?;
    let scale = super::super::apply::configuration(call, SCALE, text)?.object;
    let mut config = json!({"apiVersion": res.api_version(), "kind": res.kind(), "metadata": {"name": target.name}});
    if let Some(replicas) = scale["spec"].get("replicas") {
        write_replicas(res, &mut config, replicas.as_i64().unwrap_or(0).into());
    }
    let field_manager = FieldManager::Apply(manager);
    let change = Change { sub: Some("scale"), field_manager, ..Change::new(call, target, call.dry_run()?) };
    let stored = change.guaranteed_update(|_| Ok(config.clone())).await?;
    encode::scale(call, &scale_of(&target.res, &stored.object())?, stored.revision)
}

async fn write(
    call: &Call,
    target: &Target,
    field_manager: FieldManager,
    mut compute: impl FnMut(&Value) -> Result<Value, ApiError>,
) -> Result<Response, ApiError> {
    let change = Change {
        preconditions: Preconditions::default(),
        sub: Some("scale"),
        field_manager,
        ..Change::new(call, target, call.dry_run()?)
    };
    let stored = change
        .guaranteed_update(|object| {
            let desired = compute(&scale_of(&target.res, object)?)?;
            check_name(&desired, target)?;
            with_scale(object, &desired, target)
        })
        .await?;
    encode::scale(call, &scale_of(&target.res, &stored.object())?, stored.revision)
}

fn paths(res: &Resource) -> Option<&ScalePaths> {
    res.custom.as_ref()?.version().scale.as_ref()
}

fn write_replicas(res: &Resource, object: &mut Value, replicas: Value) {
    match paths(res) {
        Some(paths) => paths.set_replicas(object, replicas),
        None => drop(meta::child_mut(object, "spec").insert("replicas".into(), replicas)),
    }
}

/// Builds the Scale. It lacks `spec.replicas` if a custom resource does.
pub fn scale_of(res: &Resource, object: &Value) -> Result<Value, ApiError> {
    let (replicas, status) = match paths(res) {
        Some(paths) => paths.read(object)?,
        None => (Some(object["spec"]["replicas"].as_i64().unwrap_or(0)), workload_status(object)),
    };
    let mut metadata = json!({});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object["metadata"].get(field) {
            metadata[field] = value.clone();
        }
    }
    let spec = replicas.map_or(json!({}), |replicas| json!({"replicas": replicas}));
    Ok(json!({"kind": KIND, "apiVersion": "autoscaling/v1", "metadata": metadata, "spec": spec, "status": status}))
}

fn workload_status(object: &Value) -> Value {
    let mut status = json!({"replicas": object["status"]["replicas"].as_i64().unwrap_or(0)});
    let selector = &object["spec"]["selector"];
    let selector = match selector.as_object() {
        // A ReplicationController's selector is a bare map.
        Some(map) if map.values().all(Value::is_string) => Some(LabelSelector::from_map(map)),
        _ => LabelSelector::from_object(selector).ok(),
    };
    if let Some(selector) = selector.map(|s| s.to_string()).filter(|s| !s.is_empty()) {
        status["selector"] = json!(selector);
    }
    status
}

/// Validates the replicas of a Scale and copies them into the parent object.
pub fn set_replicas(res: &Resource, object: &mut Value, scale: &Value, name: &str) -> Result<(), ApiError> {
    let replicas = scale["spec"]["replicas"].as_i64().unwrap_or(0);
    if replicas < 0 {
        let error = FieldError::invalid("spec.replicas", replicas, "must be greater than or equal to 0");
        return Err(ApiError::invalid(GROUP, KIND, name, &[error]));
    }
    write_replicas(res, object, replicas.into());
    Ok(())
}

/// Copies the Scale's replicas, resourceVersion and UID into the parent object.
fn with_scale(object: &Value, scale: &Value, target: &Target) -> Result<Value, ApiError> {
    let mut new = object.clone();
    set_replicas(&target.res, &mut new, scale, &target.name)?;
    for field in ["resourceVersion", "uid"] {
        match scale["metadata"].get(field).filter(|v| v.as_str().is_some_and(|t| !t.is_empty())) {
            Some(value) => meta::metadata_mut(&mut new).insert(field.into(), value.clone()),
            None => meta::metadata_mut(&mut new).remove(field),
        };
    }
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scale_shows_replicas_and_selector() {
        let object = json!({"metadata": {"name": "d", "resourceVersion": "5", "labels": {}},
            "spec": {"replicas": 3, "selector": {"matchLabels": {"app": "x"}}}, "status": {"replicas": 2}});
        let res = crate::testing::lookup("apps", "v1", "deployments").expect("in the table");
        let scale = scale_of(res, &object).expect("a scale");
        assert_eq!(scale["metadata"], json!({"name": "d", "resourceVersion": "5"}));
        assert_eq!(
            (&scale["spec"]["replicas"], &scale["status"]),
            (&json!(3), &json!({"replicas": 2, "selector": "app=x"}))
        );
        let both = json!({"matchLabels": {"app": "x"}, "matchExpressions": [{"key": "a", "operator": "Exists"}]});
        assert_eq!(workload_status(&json!({"spec": {"selector": both}}))["selector"], "a,app=x");
        let rc = json!({"metadata": {}, "spec": {"selector": {"app": "y"}}});
        assert_eq!(workload_status(&rc)["selector"], "app=y");
    }
}
