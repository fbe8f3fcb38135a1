//! The controller: event sources add keys to a work queue, and workers reconcile them.
//!
//! This file sets a controller up. The loop of the workers is in [`workers`].

#[cfg(test)]
mod tests;
mod timers;
mod workers;

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use api_types::{Meta, Object};
use daemon::backoff::Backoff;
use futures_util::future::{BoxFuture, join_all};
use futures_util::{Stream, StreamExt as _};

use self::timers::Timers;
use self::workers::{Reconcile, Workers};
use crate::metrics::ControllerMetrics;
use crate::{All, Change, Error, Informer, Key, ObjectRef, WorkQueue};

/// The delays of client-go's default rate limiter.
const DEFAULT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1000));

/// What to do with a key after it has been reconciled successfully.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reconcile the key when an event source reports it again.
    AwaitChange,
    /// Reconcile the key again after this delay, or earlier if an event source reports it. Use this for deadlines, and
    /// for state that no event reports.
    Requeue(Duration),
}

/// Calls a reconcile function for the keys that its event sources report.
///
/// - A key is never reconciled by two workers at once. Events that arrive meanwhile cause one more call.
/// - A key whose reconciliation fails is retried with exponential backoff, or earlier if an event reports it.
/// - After a CPU-intensive reconciliation, the key waits for nine times that CPU time (the *cooldown*), so that a
///   busy object cannot take more than a tenth of a CPU.
/// - Workers start once the caches of all watched informers are synced.
/// - Sources and workers share the task that awaits [`Controller::run`]. They may borrow from the caller, and they all
///   stop when that future is dropped, for example because leadership was lost.
#[must_use]
pub struct Controller<'a, K = ObjectRef> {
    name: &'static str,
    queue: WorkQueue<K>,
    workers: usize,
    backoff: Backoff,
    has_cooldown: bool,
    /// The event sources. Each is a future that adds keys to the queue while it is polled.
    sources: Vec<BoxFuture<'a, ()>>,
    /// One future for each informer that the workers wait for. It resolves when the informer's cache is synced.
    caches: Vec<BoxFuture<'a, ()>>,
}

impl<'a> Controller<'a, ObjectRef> {
    /// Creates a controller that reconciles each object of an informer when it is added, changed or deleted.
    pub fn for_objects<T: Meta>(name: &'static str, objects: &Informer<T>) -> Self {
        Controller::new(name).watches_changes(objects, |change| [ObjectRef::of(change.object().as_ref())])
    }

    /// Also reconciles an object of the kind `Owner` when one of its dependents changes.
    pub fn owns<Owner: Object, T: Object>(self, dependents: &Informer<T>) -> Self {
        self.watches(dependents, |dependent| {
            let namespace = if Owner::RESOURCE.namespaced { dependent.namespace() } else { "" };
            let api_version = Owner::RESOURCE.api_version();
            let references = dependent.metadata().owner_references.iter();
            references
                .filter(|owner| owner.kind == Owner::RESOURCE.kind && owner.api_version == api_version)
                .map(|owner| ObjectRef::new(namespace, &owner.name))
                .collect::<Vec<_>>()
        })
    }
}

impl<'a> Controller<'a, All> {
    /// Creates a controller with a single key, for decisions that depend on all objects together. It reconciles once at
    /// the start, and a burst of events causes one more pass.
    pub fn singleton(name: &'static str) -> Self {
        let controller = Controller::new(name);
        controller.queue.add(All);
        controller
    }

    /// Starts a pass when any object of an informer changes.
    pub fn triggered_by<T: Meta>(self, informer: &Informer<T>) -> Self {
        self.watches_changes(informer, |_| [All])
    }
}

impl<'a, K: Key> Controller<'a, K> {
    /// Creates a controller with one worker and no event source. `name` identifies it in logs and metrics.
    pub fn new(name: &'static str) -> Self {
        Controller::with_queue(name, WorkQueue::new())
    }

    /// Like [`Controller::new`], for a queue to which the caller also adds keys itself.
    pub fn with_queue(name: &'static str, queue: WorkQueue<K>) -> Self {
        Controller {
            name,
            queue,
            workers: 1,
            backoff: DEFAULT_BACKOFF,
            has_cooldown: true,
            sources: Vec::new(),
            caches: Vec::new(),
        }
    }

    /// Sets how many keys are reconciled at the same time.
    pub fn workers(mut self, workers: usize) -> Self {
        self.workers = workers;
        self
    }

    /// Sets the delays before a failed key is retried. By default they double from 5 ms to 1,000 s.
    pub fn backoff(mut self, backoff: Backoff) -> Self {
        self.backoff = backoff;
        self
    }

    /// Disables the cooldown after a CPU-intensive reconciliation. Use this only if latency matters and no tenant can
    /// make the keys change constantly.
    pub fn without_cooldown(mut self) -> Self {
        self.has_cooldown = false;
        self
    }

    /// Reconciles the keys that `keys_of` returns for each object that is added, changed or deleted. For an update,
    /// `keys_of` is called with the old and the new state, so that a key to which the object no longer refers is
    /// reconciled too.
    pub fn watches<T: Meta, I: IntoIterator<Item = K>>(
        self,
        informer: &Informer<T>,
        keys_of: impl Fn(&T) -> I + Send + 'a,
    ) -> Self {
        self.watches_changes(informer, move |change| {
            let mut keys = Vec::from_iter(keys_of(change.object()));
            if let Some(old) = change.old() {
                keys.extend(keys_of(old));
            }
            keys
        })
    }

    /// Like [`Controller::watches`], for a function that sees the whole change, and can thus ignore some updates.
    pub fn watches_changes<T: Meta, I: IntoIterator<Item = K>>(
        mut self,
        informer: &Informer<T>,
        keys_of: impl FnMut(&Change<T>) -> I + Send + 'a,
    ) -> Self {
        let cache = informer.clone();
        self.caches.push(Box::pin(async move { cache.synced().await }));
        self.watches_optional(informer, keys_of)
    }

    /// Like [`Controller::watches_changes`], but the workers do not wait for the cache. It is for a resource that may
    /// never be served. The reconcile function must check [`Informer::is_synced`] itself.
    pub fn watches_optional<T: Meta, I: IntoIterator<Item = K>>(
        mut self,
        informer: &Informer<T>,
        mut keys_of: impl FnMut(&Change<T>) -> I + Send + 'a,
    ) -> Self {
        let mut changes = informer.subscribe();
        let informer = informer.clone();
        let queue = self.queue.clone();
        self.sources.push(Box::pin(async move {
            // The watch would stop if the caller dropped its last handle, so this future keeps a handle too.
            let _informer = informer;
            while let Some(change) = changes.recv().await {
                for key in keys_of(&change) {
                    queue.add(key);
                }
            }
        }));
        self
    }

    /// Reconciles the keys of a stream, for events that do not come from the API server.
    pub fn reconcile_on(mut self, keys: impl Stream<Item = K> + Send + 'a) -> Self {
        let queue = self.queue.clone();
        self.sources.push(Box::pin(async move {
            let mut keys = pin!(keys);
            while let Some(key) = keys.next().await {
                queue.add(key);
            }
        }));
        self
    }

    /// Runs the controller until the future is dropped, or until its queue is closed and empty.
    pub async fn run<F>(self, reconcile: impl Fn(K) -> F + Sync)
    where
        F: Future<Output = Result<Action, Error>> + Send,
    {
        self.run_boxed(&|key| Box::pin(reconcile(key))).await;
    }

    /// The body of [`Controller::run`]. It is compiled once for each type of key instead of once for each controller.
    async fn run_boxed(self, reconcile: &Reconcile<'_, K>) {
        let Controller { name, queue, workers, backoff, has_cooldown, sources, caches } = self;
        let receiving = async {
            join_all(sources).await;
            // The workers keep running even after all sources have ended.
            pending().await
        };
        let working = async {
            join_all(caches).await;
            let timers = Timers::new(queue.clone());
            let metrics = ControllerMetrics::register(name, &queue);
            Workers { controller: name, queue, backoff, has_cooldown, reconcile, timers, metrics }.run(workers).await;
        };
        tokio::select! {
            // Events that have arrived are queued first, so that one reconciliation covers all of them.
            biased;
            () = receiving => {}
            () = working => {}
        }
    }
}
