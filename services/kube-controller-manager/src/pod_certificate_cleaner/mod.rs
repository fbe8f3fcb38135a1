//! podcertificaterequest-cleaner-controller: deletes old PodCertificateRequests, answered or not.

use std::time::Duration;

use apimachinery::meta;
use client::DeleteParams;
use controller::{Action, Controller, Error, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use serde_json::Value;

use crate::clock;
use crate::context::Context;
use crate::handlers;
use crate::resource::PODCERTIFICATEREQUESTS;

/// Seconds to keep a request.
const RETENTION: i64 = 15 * 60;

pub async fn run(context: Context) {
    let requests = context.informers.get(PODCERTIFICATEREQUESTS);
    requests.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&requests, move |change| to.add(meta::key(change.object())));
    let sync = async |key: String| -> Result<Action, Error> {
        let (namespace, name) = meta::split_key(&key);
        let Some(request) = requests.get(namespace, name) else { return Ok(Action::AwaitChange) };
        let left = time_left(&request, Timestamp::now());
        if !left.is_zero() {
            return Ok(Action::Requeue(left));
        }
        let preconditions = DeleteParams { uid: Some(meta::uid(&request).to_owned()), ..DeleteParams::default() };
        ignore_not_found(context.client.delete(PODCERTIFICATEREQUESTS, Some(namespace), name, &preconditions).await)?;
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("podcertificaterequest-cleaner", queue).run(sync).await;
}

fn time_left(request: &Value, now: Timestamp) -> Duration {
    let created = clock::parse(meta::creation_timestamp(request)).unwrap_or(now);
    clock::until(now, clock::plus(created, RETENTION))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_kept_for_a_quarter_of_an_hour() {
        let request = serde_json::json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"}});
        let left = |now: &str| time_left(&request, now.parse().unwrap()).as_secs();
        assert_eq!([left("2026-01-01T00:14:00Z"), left("2026-01-01T00:16:00Z")], [60, 0]);
    }
}
