//! Connects a watch cache to a controller. The API server's own controllers read its caches instead of informers.

use std::sync::Arc;

use controller::{All, Controller};
use daemon::backoff::Backoff;
use futures_util::stream;

use crate::storage::Cacher;

/// Creates a controller that reconciles all objects of a cache at once: when the cache is synced, and again whenever
/// one of them changes. `name` is that of upstream's work queue with the same purpose.
pub fn for_cache(name: &'static str, cache: Arc<Cacher>) -> Controller<'static, All> {
    let revisions = cache.subscribe();
    let changes = stream::unfold((cache, revisions, None), async |(cache, mut revisions, last_cursor)| {
        cache.synced().await;
        // Progress notifications change the revision but no object, and thus leave the cursor where it is.
        while Some(cache.end_cursor()) == last_cursor {
            revisions.changed().await.ok()?;
        }
        let cursor = Some(cache.end_cursor());
        Some((All, (cache, revisions, cursor)))
    });
    // Only administrators can change these objects, and they wait for each change to take effect.
    Controller::new(name).reconcile_on(changes).backoff(Backoff::default()).without_cooldown()
}
