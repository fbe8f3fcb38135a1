//! Allows a claim to grow only if its StorageClass sets `allowVolumeExpansion`.

use apimachinery::quantity::Quantity;
use component_helpers::storage::class_of;
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin, get_object};
use crate::context::Context;
use api_resources::strategy::tree::{at, bool_at, str_at};

pub struct PersistentVolumeClaimResize;

impl Plugin for PersistentVolumeClaimResize {
    fn name(&self) -> &'static str {
        "PersistentVolumeClaimResize"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let Some(old) = request.old else { return Ok(()) };
            let update = request.is("", "persistentvolumeclaims") && request.operation == Operation::Update;
            if !update || !grows(request.object, old) {
                return Ok(());
            }
            if str_at(old, &["status", "phase"]) != "Bound" {
                return Err(request.forbidden("Only bound persistent volume claims can be expanded"));
            }
            let class = class_of(old);
            let found = if class.is_empty() {
                None
            } else {
                get_object(cx, "storage.k8s.io", "storageclasses", "", class).await?
            };
            if found.is_some_and(|c| bool_at(&c.object(), &["allowVolumeExpansion"])) {
                return Ok(());
            }
            Err(request.forbidden("only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize"))
        })
    }
}

fn grows(new: &Value, old: &Value) -> bool {
    let size = |v: &Value| {
        let text = at(v, &["spec", "resources", "requests", "storage"])?.as_str()?;
        Quantity::parse(text).ok().map(|q| q.milli())
    };
    matches!((size(new), size(old)), (Some(n), Some(o)) if n > o)
}
