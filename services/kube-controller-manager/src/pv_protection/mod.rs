//! persistentvolume-protection-controller: blocks the deletion of a PersistentVolume while it is bound.

use apimachinery::{meta, tree};
use client::resource::PERSISTENTVOLUMES;
use controller::{Action, Controller, Error, WorkQueue};

use crate::context::Context;
use crate::handlers;
use crate::protection;

const FINALIZER: &str = "kubernetes.io/pv-protection";

pub async fn run(context: Context) {
    let volumes = context.informers.get(PERSISTENTVOLUMES);
    volumes.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&volumes, move |change| to.add(meta::key(change.object())));
    let sync = async |name: String| -> Result<Action, Error> {
        let Some(volume) = volumes.get("", &name) else { return Ok(Action::AwaitChange) };
        let plan = protection::plan(&volume, FINALIZER, tree::str_at(&volume, &["status", "phase"]) == "Bound");
        protection::apply(&context.client, PERSISTENTVOLUMES, &volume, plan).await?;
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("pvprotection", queue).workers(2).run(sync).await;
}
