//! ttl-after-finished-controller: deletes finished Jobs after `spec.ttlSecondsAfterFinished`.

use apimachinery::{meta, tree};
use client::DeleteParams;
use controller::{Action, Controller, Error, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use serde_json::Value;

use crate::clock;
use crate::context::Context;
use crate::handlers;
use crate::resource::JOBS;

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_ttl_after_finished_syncs);
    let jobs = context.informers.get(JOBS);
    jobs.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&jobs, move |change| {
        if expiry(change.object()).is_some() {
            to.add(meta::key(change.object()));
        }
    });
    let sync = async |key: String| -> Result<Action, Error> {
        let (namespace, name) = meta::split_key(&key);
        let Some(job) = jobs.get(namespace, name) else { return Ok(Action::AwaitChange) };
        let Some(expiry) = expiry(&job) else { return Ok(Action::AwaitChange) };
        let left = clock::until(Timestamp::now(), expiry);
        if !left.is_zero() {
            return Ok(Action::Requeue(left));
        }
        let params = DeleteParams {
            uid: Some(meta::uid(&job).to_owned()),
            // Fail if the TTL was extended in the meantime.
            resource_version: Some(meta::resource_version(&job).to_owned()),
            propagation_policy: Some("Foreground".to_owned()),
            ..DeleteParams::default()
        };
        ignore_not_found(context.client.delete(JOBS, Some(namespace), name, &params).await)?;
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("ttl_jobs_to_delete", queue).workers(workers).run(sync).await;
}

/// Returns the time at which the TTL expires, or `None` if the Job is unfinished, terminating or has no TTL.
fn expiry(job: &Value) -> Option<Timestamp> {
    let ttl = tree::int_at(job, &["spec", "ttlSecondsAfterFinished"])?;
    if meta::deletion_timestamp(job).is_some() {
        return None;
    }
    let ended = ["Complete", "Failed"].into_iter().filter_map(|kind| meta::condition(job, kind));
    let ended =
        ended.filter(|c| c["status"] == "True").find_map(|c| clock::parse(c["lastTransitionTime"].as_str()?))?;
    Some(clock::plus(ended, ttl))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_finished_jobs_expire() {
        let job = |ttl: Value, status: &str| {
            json!({"spec": {"ttlSecondsAfterFinished": ttl}, "status": {"conditions": [
                {"type": "Failed", "status": status, "lastTransitionTime": "2026-01-01T00:00:00Z"}]}})
        };
        let at = |seconds| Some(clock::plus("2026-01-01T00:00:00Z".parse().unwrap(), seconds));
        assert_eq!(expiry(&job(json!(60), "True")), at(60));
        assert_eq!(expiry(&job(json!(0), "True")), at(0));
        assert_eq!(expiry(&job(json!(60), "False")), None);
        assert_eq!(expiry(&job(Value::Null, "True")), None);
    }
}
