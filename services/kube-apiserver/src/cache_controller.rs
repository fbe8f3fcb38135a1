//! Connects watch caches to a controller. The API server's own controllers read its caches instead of informers.

use std::sync::Arc;

use controller::{All, Controller};
use daemon::backoff::Backoff;
use futures_util::{Stream, stream};

use crate::storage::Cacher;

/// Creates a controller that reconciles all objects of some caches at once: when the caches are synced, and again
/// whenever an object changes. `name` is that of upstream's work queue with the same purpose, if there is one.
pub async fn for_caches(name: &'static str, caches: &[Arc<Cacher>]) -> Controller<'static, All> {
    // A cooldown would delay what clients wait for, such as that a CustomResourceDefinition is established.
    let mut controller = Controller::singleton(name).backoff(Backoff::default()).without_cooldown();
    for cache in caches {
        cache.synced().await;
        controller = controller.reconcile_on(changes(Arc::clone(cache)));
    }
    controller
}

/// Yields an item whenever objects have changed since the previous one, or since this call.
fn changes(cache: Arc<Cacher>) -> impl Stream<Item = All> {
    let revisions = cache.subscribe();
    let cursor = cache.end_cursor();
    stream::unfold((cache, revisions, cursor), async |(cache, mut revisions, last_cursor)| {
        // Progress notifications change the revision but no object, and thus leave the cursor where it is.
        while cache.end_cursor() == last_cursor {
            revisions.changed().await.ok()?;
        }
        let cursor = cache.end_cursor();
        Some((All, (cache, revisions, cursor)))
    })
}
