//! Makes every pod pull its images, so that it cannot use one that the credentials of another tenant brought to the
//! node. Upstream: `plugin/pkg/admission/alwayspullimages`.

use std::collections::HashSet;

use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Plugin};
use crate::context::Context;
use api_resources::errors::{ApiError, FieldError};
use api_resources::strategy::tree::{each, items, object, set, str_at, within};

const CONTAINERS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];
const ALWAYS: &str = "Always";

pub struct AlwaysPullImages;

impl Plugin for AlwaysPullImages {
    fn name(&self) -> &'static str {
        "AlwaysPullImages"
    }

    fn is_enabled_by_default(&self) -> bool {
        false
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), ApiError> {
        if has_new_image(request) {
            let spec = object(request.object, "spec");
            for list in CONTAINERS {
                each(spec, list, |container| set(container, "imagePullPolicy", ALWAYS));
            }
            each(spec, "volumes", |volume| within(volume, "image", |image| set(image, "pullPolicy", ALWAYS)));
        }
        Ok(())
    }

    fn validate<'a>(&'a self, _: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        let error = has_new_image(request).then(|| other_policy(request.object)).flatten();
        Box::pin(std::future::ready(error.map_or(Ok(()), |error| Err(request.forbidden(&error.to_string())))))
    }
}

/// A pod from before the plugin was enabled can still be updated, although its policies are immutable.
fn has_new_image(request: &AdmissionRequest<'_>) -> bool {
    request.writes("", "pods") && request.old.is_none_or(|old| !images(request.object).is_subset(&images(old)))
}

fn images(pod: &Value) -> HashSet<&str> {
    CONTAINERS
        .iter()
        .flat_map(|list| items(pod, &["spec", list]))
        .map(|container| str_at(container, &["image"]))
        .collect()
}

/// Finds a policy that a later mutation has changed back.
fn other_policy(pod: &Value) -> Option<FieldError> {
    let in_list = |list: &str, path: &[&str]| {
        let mut policies = items(pod, &["spec", list]).iter().map(|item| str_at(item, path)).enumerate();
        let (index, policy) = policies.find(|(_, policy)| !matches!(*policy, "" | ALWAYS))?;
        Some(FieldError::not_supported(format!("spec.{list}[{index}].{}", path.join(".")), policy, &[ALWAYS]))
    };
    CONTAINERS
        .iter()
        .find_map(|list| in_list(list, &["imagePullPolicy"]))
        .or_else(|| in_list("volumes", &["image", "pullPolicy"]))
}
