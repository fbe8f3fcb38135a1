//! Limits the rate at which Events are written. Upstream: `plugin/pkg/admission/eventratelimit`.

use std::time::Instant;

use super::{AdmissionFuture, AdmissionRequest, Plugin};
use crate::admission_config::LimitType;
use crate::context::Context;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::str_at;

/// The fields that identify the source of an Event and its object, in either API group.
const SOURCE_AND_OBJECT: [([&str; 2], &[&str]); 2] = [
    (["source", "deprecatedSource"], &["component", "host"]),
    (["involvedObject", "regarding"], &["kind", "namespace", "name", "uid", "apiVersion"]),
];

pub struct EventRateLimit;

impl Plugin for EventRateLimit {
    fn name(&self) -> &'static str {
        "EventRateLimit"
    }

    fn is_enabled_by_default(&self) -> bool {
        false
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        let is_event = request.writes("", "events") || request.writes("events.k8s.io", "events");
        let mut verdict = Ok(());
        // An Event counts against every limit, even if another has refused it.
        for limit in cx.state.admission.event_limits.limits.iter().filter(|_| is_event && !cx.dry_run) {
            let key = key(limit.kind, cx, request);
            if !limit.try_acquire(&key, Instant::now()) {
                verdict = Err(ApiError::too_many_requests(
                    format!("limit reached on type {:?} for key {key}", limit.kind),
                    0,
                ));
            }
        }
        Box::pin(std::future::ready(verdict))
    }
}

fn key(kind: LimitType, cx: &Context<'_>, request: &AdmissionRequest<'_>) -> String {
    match kind {
        LimitType::Server => String::new(),
        LimitType::Namespace => request.namespace.to_owned(),
        LimitType::User => cx.user.name.clone(),
        LimitType::SourceAndObject => {
            let parents = SOURCE_AND_OBJECT.iter().flat_map(|(parents, fields)| parents.map(|parent| (parent, fields)));
            parents
                .flat_map(|(parent, fields)| fields.iter().map(move |field| str_at(request.object, &[parent, field])))
                .collect()
        }
    }
}
