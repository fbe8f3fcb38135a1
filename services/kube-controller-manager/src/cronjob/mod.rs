//! cronjob-controller: creates Jobs on a schedule.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use apimachinery::{meta, tree};
use client::{Client, DeleteParams};
use controller::{Action, Controller, Error, Informer, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::context::Context;
use crate::events::Events;
use crate::handlers;
use crate::resource::{CRONJOBS, JOBS};

struct Reconciler {
    client: Client,
    events: Events,
    crons: Informer,
    jobs: Informer,
}

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_cron_job_syncs);
    let reconciler = Arc::new(Reconciler {
        crons: context.informers.get(CRONJOBS),
        jobs: context.informers.get(JOBS),
        client: context.client,
        events: context.events,
    });
    reconciler.crons.synced().await;
    reconciler.jobs.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&reconciler.crons, move |change| to.add(meta::key(change.object())));
    let to = queue.clone();
    handlers::on_change(&reconciler.jobs, move |change| {
        let job = change.object();
        if let Some(owner) = meta::controller_of(job).filter(|owner| owner["kind"] == "CronJob") {
            to.add(format!("{}/{}", meta::namespace(job), tree::str_at(owner, &["name"])));
        }
    });
    Controller::with_queue("cronjob", queue).workers(workers).run(|key| sync(&reconciler, key)).await;
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    let (namespace, name) = meta::split_key(&key);
    let Some(cron) = reconciler.crons.get(namespace, name) else { return Ok(Action::AwaitChange) };
    let mut jobs = reconciler.jobs.by_owner_uid(meta::uid(&cron));
    // An active Job that the cache lacks may just be new. Taking it for deleted would defeat the concurrency policy.
    for active in tree::items(&cron, &["status", "active"]) {
        let name = tree::str_at(active, &["name"]);
        if !name.is_empty() && !jobs.iter().any(|job| meta::name(job) == name) {
            jobs.extend(ignore_not_found(reconciler.client.get(JOBS, Some(namespace), name).await)?.map(Arc::new));
        }
    }
    jobs.retain(|job| meta::is_controlled_by(job, &cron));
    let plan = plan::plan(&cron, &jobs, Timestamp::now());
    for (kind, reason, message) in plan.events {
        reconciler.events.record(&cron, kind, reason, message);
    }
    for job in &plan.delete {
        reconciler.delete(&cron, job).await?;
    }
    let mut status = plan.status;
    if let Some((job, due)) = plan.create
        && let Some(created) = reconciler.create(&cron, &job).await?
    {
        status = plan::with_active_job(status, &created, due);
    }
    let before = if cron["status"].is_object() { cron["status"].clone() } else { json!({}) };
    if status != before {
        let mut new = Value::clone(&cron);
        new["status"] = status;
        reconciler.client.update_sub(CRONJOBS, Some(namespace), name, "status", &new).await?;
    }
    Ok(plan.next.map_or(Action::AwaitChange, Action::Requeue))
}

impl Reconciler {
    async fn delete(&self, cron: &Value, job: &Value) -> Result<(), Error> {
        let params = DeleteParams {
            uid: Some(meta::uid(job).to_owned()),
            propagation_policy: Some("Background".to_owned()),
            ..DeleteParams::default()
        };
        let deleted = self.client.delete(JOBS, Some(meta::namespace(job)), meta::name(job), &params).await;
        if ignore_not_found(deleted)?.is_some() {
            self.events.record(cron, "Normal", "SuccessfulDelete", format!("Deleted job {}", meta::name(job)));
        }
        Ok(())
    }

    /// Creates the Job, or returns the one that an interrupted sync created. Returns `None` if the name belongs to a
    /// Job with another owner.
    async fn create(&self, cron: &Value, job: &Value) -> Result<Option<Value>, Error> {
        let namespace = meta::namespace(cron);
        let name = meta::name(job);
        match self.client.create(JOBS, Some(namespace), job).await {
            Ok(created) => {
                self.events.record(cron, "Normal", "SuccessfulCreate", format!("Created job {name}"));
                Ok(Some(created))
            }
            Err(error) if error.is_already_exists() => {
                let found = ignore_not_found(self.client.get(JOBS, Some(namespace), name).await)?;
                Ok(found.filter(|found| meta::is_controlled_by(found, cron)))
            }
            Err(error) => {
                let error = Error::from(error);
                if !error.is_namespace_terminating() {
                    self.events.record(cron, "Warning", "FailedCreate", format!("Error creating job: {error}"));
                }
                Err(error)
            }
        }
    }
}
