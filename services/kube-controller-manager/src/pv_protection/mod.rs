//! persistentvolume-protection-controller: blocks the deletion of a PersistentVolume while it is bound.

use apimachinery::{meta, tree};
use client::resource::PERSISTENTVOLUMES;
use controller::WorkQueue;

use crate::context::Context;
use crate::error::Error;
use crate::protection;
use crate::worker::{self, Next};

const FINALIZER: &str = "kubernetes.io/pv-protection";

pub async fn run(context: Context) {
    let volumes = context.informers.get(PERSISTENTVOLUMES);
    volumes.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    worker::on_change(&volumes, move |change| to.add(meta::key(change.object())));
    let sync = async |name: String| -> Result<Next, Error> {
        let Some(volume) = volumes.get("", &name) else { return Ok(Next::Done) };
        let plan = protection::plan(&volume, FINALIZER, tree::str_at(&volume, &["status", "phase"]) == "Bound");
        protection::apply(&context.client, PERSISTENTVOLUMES, &volume, plan).await?;
        Ok(Next::Done)
    };
    worker::run("pv-protection", queue, 2, sync).await;
}
