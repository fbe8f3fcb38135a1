//! Event handlers on the shared informers, like those of client-go. They turn changes into keys on a work queue.

use apimachinery::meta;
use controller::{Change, Changes, Informer, WorkQueue};
use daemon::task;

/// Spawns a task that calls `handler` for all cached objects and for every later change.
pub fn on_change(informer: &Informer, handler: impl FnMut(Change) + Send + 'static) {
    handle(informer.subscribe(), Box::new(handler));
}

/// Like [`on_change`], without the cached objects. It is for dependents, whose owners are all synced at the start
/// anyway. Each of 150,000 pods would otherwise make its owner read all its pods again.
pub fn on_later_change(informer: &Informer, handler: impl FnMut(Change) + Send + 'static) {
    handle(informer.subscribe_from_now(), Box::new(handler));
}

/// Like [`on_later_change`], for a controller's own kind, whose cache must have synced. The cached objects are enqueued
/// with low priority, unless their spec is new: in a large cluster, the first sync of all takes long.
pub fn on_own_change(
    informer: &Informer,
    queue: &WorkQueue<String>,
    mut handler: impl FnMut(&Change) + Send + 'static,
) {
    let to = queue.clone();
    on_later_change(informer, move |change| {
        handler(&change);
        to.add(meta::key(change.object()));
    });
    for object in informer.iter() {
        // A Job has no observed generation, and a Service has neither.
        let is_finished = object["status"].get("completionTime").is_some();
        match is_finished || object["metadata"]["generation"] == object["status"]["observedGeneration"] {
            true => queue.add_with_low_priority(meta::key(&object)),
            false => queue.add(meta::key(&object)),
        }
    }
}

fn handle(mut changes: Changes, mut handler: Box<dyn FnMut(Change) + Send>) {
    tokio::spawn(task::finite("event handler", async move {
        while let Some(change) = changes.recv().await {
            handler(change);
        }
    }));
}
