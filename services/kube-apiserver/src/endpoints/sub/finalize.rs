//! PUT namespaces/<name>/finalize, which the namespace controller uses to remove its finalizer.

use super::super::field_manager::FieldManager;
use super::super::update::{Change, check_name};
use super::super::{Target, decode, encode};
use crate::context::Call;
use crate::transport::body::{Request, Response};
use api_resources::errors::ApiError;
use apimachinery::meta;
use serde_json::{Value, json};

/// Replaces spec.finalizers; a deleted namespace with none left is removed.
pub async fn put(call: &Call, target: &Target, request: Request) -> Result<Response, ApiError> {
    let res = &target.res;
    let decoded = decode::object(call, request, res.group(), res.version(), res.kind()).await?;
    call.warn_of_fields(decoded.warnings);
    let desired = decoded.object;
    check_name(&desired, target)?;
    let field_manager = FieldManager::of(call, "UpdateOptions")?;
    let change = Change { field_manager, ..Change::new(call, target, call.dry_run()?) };
    let stored = change.guaranteed_update(|current| Ok(with_finalizers(current, &desired))).await?;
    encode::one(call, res, 200, &stored)
}

fn with_finalizers(current: &Value, desired: &Value) -> Value {
    let mut new = current.clone();
    let finalizers = desired["spec"]["finalizers"].as_array().cloned().unwrap_or_default();
    if finalizers.is_empty() {
        meta::child_mut(&mut new, "spec").remove("finalizers");
    } else {
        meta::child_mut(&mut new, "spec").insert("finalizers".into(), json!(finalizers));
    }
    for field in ["resourceVersion", "uid"] {
        if let Some(value) = desired["metadata"].get(field) {
            meta::metadata_mut(&mut new).insert(field.into(), value.clone());
        }
    }
    new
}
