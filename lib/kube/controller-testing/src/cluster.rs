//! The simulated cluster as a scenario sees it.
//!
//! A scenario is the body of a test. It acts as everyone except the controller under test: users, nodes and other
//! controllers. The scenario's own reads and writes take effect at once and suffer no faults.

use std::sync::Arc;
use std::time::Duration;

use api_types::{Object, Resource};
use apimachinery::{meta, tree};
use client::Client;
use client::resource::EVENTS;
use daemon::task;
use futures_util::FutureExt as _;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use crate::replica::{Replica, Work};
use crate::server::{Link, ObjectKey, Objects, Part, Server, Snapshot};
use crate::{FaultCounts, Faults};

/// The simulated time within which a condition must come true, or the cluster must become quiet.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// A handle to a simulated cluster. It is cheap to clone. Methods that write panic if the API server refuses.
///
/// The API server applies the defaults of built-in kinds, but does not validate them, so a scenario can leave out the
/// fields that it does not need. Custom resources are pruned, defaulted and validated by their definitions.
#[derive(Clone)]
pub struct Cluster {
    server: Arc<Server>,
}

impl Cluster {
    pub(crate) fn new(seed: u64) -> Self {
        Cluster { server: Arc::new(Server::new(seed)) }
    }

    /// Starts replicas of a component. They elect a leader, which runs `work` until it loses the Lease or crashes.
    pub fn start_replicas<F>(&self, count: usize, work: impl Fn(Client) -> F + Send + Sync + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let work: Arc<Work> = Arc::new(move |client| work(client).boxed());
        let has_leader = Arc::default();
        for number in 0..count {
            let replica = Replica {
                server: Arc::clone(&self.server),
                identity: format!("replica-{number}"),
                work: Arc::clone(&work),
                has_leader: Arc::clone(&has_leader),
            };
            tokio::spawn(task::isolated(replica.run()));
        }
    }

    /// Returns a client for code that runs outside leader election. The client's requests suffer all faults except the
    /// crashes, restarts and partitions of `Faults::leader_changes`.
    pub fn client(&self) -> Client {
        Link::to(&self.server).client()
    }

    pub fn set_faults(&self, faults: Faults) {
        self.server.injector.lock().faults = faults;
    }

    pub fn fault_counts(&self) -> FaultCounts {
        self.server.injector.lock().counts
    }

    /// Returns the number of requests that clients have sent, without those for Leases and Events.
    pub fn request_count(&self) -> usize {
        self.server.request_count()
    }

    /// Returns a seeded random number in `0..limit`.
    pub fn random(&self, limit: usize) -> usize {
        self.server.random(limit)
    }

    /// Sleeps for a seeded random time up to `max`.
    pub async fn sleep_up_to(&self, max: Duration) {
        sleep(max.mul_f64(self.random(1000) as f64 / 1000.0)).await;
    }

    /// Calls `check` after every later write. `check` should panic if an invariant is violated. It must not use the
    /// `Cluster`, which is locked at that time.
    pub fn add_invariant(&self, check: impl FnMut(&Objects) + Send + 'static) {
        self.server.invariants.lock().push(Box::new(check));
    }

    /// Runs `step` in the background, a random time up to `max_delay` after each change of an object. This simulates
    /// another controller or a node.
    pub fn add_actor(&self, max_delay: Duration, mut step: impl FnMut(&Cluster) + Send + 'static) {
        let cluster = self.clone();
        let mut changes = self.server.changes.subscribe();
        // The step also runs once at the start.
        changes.mark_changed();
        tokio::spawn(task::isolated(async move {
            while changes.changed().await.is_ok() {
                cluster.sleep_up_to(max_delay).await;
                // This step covers the changes that happened during the sleep.
                changes.mark_unchanged();
                step(&cluster);
            }
        }));
    }

    /// Waits until `condition` is true. It is checked after each change of an object, and once a second.
    ///
    /// After an hour of simulated time, the leader stops changing until the condition is true. Each new leader starts
    /// its grace periods again, so an unlucky series of changes can delay even a correct controller without a bound.
    ///
    /// # Panics
    /// After a second hour. The message has `description` and all objects.
    pub async fn wait_until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        if self.becomes_true(&mut condition).await {
            return;
        }
        let faults = self.server.injector.lock().faults;
        self.set_faults(Faults { leader_changes: 0, ..faults });
        assert!(self.becomes_true(&mut condition).await, "timed out waiting until {description}:\n{}", self.dump());
        self.set_faults(faults);
    }

    /// Returns false if `condition` does not become true within [`TIMEOUT`].
    async fn becomes_true(&self, condition: &mut impl FnMut() -> bool) -> bool {
        let deadline = Instant::now() + TIMEOUT;
        let mut changes = self.server.changes.subscribe();
        while !condition() {
            if Instant::now() >= deadline {
                return false;
            }
            let _ = timeout(Duration::from_secs(1), changes.changed()).await;
        }
        true
    }

    /// Suspends the faults, and waits until no object other than Leases and Events has changed for `quiet`. `quiet`
    /// should exceed both the longest backoff of the controller and the 30 s that a change of the leader can take.
    ///
    /// # Panics
    /// If objects still change after an hour of simulated time, which means that the controller never converges.
    pub async fn settle(&self, quiet: Duration) {
        let faults = std::mem::replace(&mut self.server.injector.lock().faults, Faults::NONE);
        let deadline = Instant::now() + TIMEOUT;
        let mut changes = self.server.changes.subscribe();
        while timeout(quiet, changes.changed()).await.is_ok() {
            assert!(Instant::now() < deadline, "the cluster never becomes quiet:\n{}", self.dump());
        }
        self.set_faults(faults);
    }

    /// Calls `read` with the locked state, to read several objects consistently or to read objects as JSON.
    pub fn read<R>(&self, read: impl FnOnce(&Objects) -> R) -> R {
        read(&self.server.objects.lock())
    }

    pub fn get<T: Object>(&self, namespace: &str, name: &str) -> Option<T> {
        self.read(|objects| objects.get(namespace, name))
    }

    /// Returns the objects of all namespaces, sorted by namespace and name.
    pub fn list<T: Object>(&self) -> Vec<T> {
        self.read(Objects::list)
    }

    /// Returns true if the resource is built in, or its CustomResourceDefinition exists.
    pub fn serves(&self, resource: Resource<'_>) -> bool {
        self.read(|objects| objects.serves(resource))
    }

    /// Returns the reasons of all Events that have been recorded.
    pub fn event_reasons(&self) -> Vec<String> {
        let events = self.read(|objects| objects.list_json(EVENTS));
        events.iter().map(|event| tree::str_at(event, &["reason"]).to_owned()).collect()
    }

    /// Creates an object, including its status, and returns it as stored.
    pub fn create(&self, resource: Resource<'_>, object: Value) -> Arc<Value> {
        let key = ObjectKey::new(resource, meta::namespace(&object), meta::name(&object));
        let created = self.server.write(|objects| objects.create(&key, Part::Everything, object));
        created.expect("the scenario's create is refused")
    }

    /// Applies a JSON merge patch to an object, including its status. Returns false if the object does not exist.
    pub fn patch(&self, resource: Resource<'_>, namespace: &str, name: &str, patch: &Value) -> bool {
        let key = ObjectKey::new(resource, namespace, name);
        self.server.write(|objects| {
            let Ok(old) = objects.find(&key) else { return false };
            let new = apimachinery::patch::merge(Value::clone(&old), patch).expect("the patch is an object");
            objects.update(&key, Part::Everything, new).expect("the scenario's patch is refused");
            true
        })
    }

    /// Deletes an object, which stays for as long as it has finalizers. Returns false if it does not exist.
    pub fn delete(&self, resource: Resource<'_>, namespace: &str, name: &str) -> bool {
        let key = ObjectKey::new(resource, namespace, name);
        self.server.write(|objects| objects.delete(&key, &Value::Null)).is_ok()
    }

    /// Takes a snapshot of the store.
    pub fn snapshot(&self) -> Snapshot {
        self.read(Objects::snapshot)
    }

    /// Puts all objects back as they were in a snapshot, as a restore of the store does. Watchers see the differences
    /// as changes. Leases and Events are left alone.
    pub fn restore(&self, snapshot: &Snapshot) {
        self.server.write(|objects| objects.restore(snapshot));
    }

    fn dump(&self) -> String {
        self.read(Objects::to_string)
    }
}
