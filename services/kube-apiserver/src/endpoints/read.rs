//! GET of one object.

use super::{Target, encode};
use crate::context::Call;
use crate::storage::{Stored, is_cached, keys};
use crate::transport::body::Response;
use api_resources::errors::ApiError;
use std::sync::Arc;

pub async fn get(call: &Call, target: &Target) -> Result<Response, ApiError> {
    call.accepted()?;
    let object = find(call, target).await?;
    encode::one(call, &target.res, 200, &object)
}

/// Reads the latest state, or from the watch cache if the request has a resourceVersion.
pub async fn find(call: &Call, target: &Target) -> Result<Arc<Stored>, ApiError> {
    let res = &target.res;
    let storage = &call.state.storage;
    let revision = match call.query.get("resourceVersion") {
        "" => None,
        text => Some(parse_resource_version(text).map_err(ApiError::bad_request)?),
    };
    let found = match revision.filter(|_| is_cached(res)) {
        None => storage.get(res, &target.namespace, &target.name).await?,
        Some(revision) => {
            let cacher = storage.cache(res);
            cacher.wait_for_revision(revision).await?;
            cacher.get(&keys::relative(res, &target.namespace, &target.name))
        }
    };
    found.ok_or_else(|| ApiError::not_found(res.group(), res.plural(), &target.name))
}

/// Parses a resourceVersion. The error text is upstream's.
pub fn parse_resource_version(text: &str) -> Result<i64, String> {
    let invalid =
        || format!("resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: invalid syntax");
    text.parse().ok().filter(|revision| *revision >= 0).ok_or_else(invalid)
}
