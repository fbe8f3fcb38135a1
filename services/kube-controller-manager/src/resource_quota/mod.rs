//! resourcequota-controller: recomputes the usage of each ResourceQuota. Admission enforces quotas and charges new
//! objects. This controller accounts for deletions, terminated pods and manual edits of the status.

mod plan;
mod tally;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use apimachinery::{meta, tree};
use client::resource::{PERSISTENTVOLUMECLAIMS, PODS};
use client::{Client, Resource};
use component_helpers::devices::EXTENDED_CLAIM;
use component_helpers::resource::{Amount as _, ResourceList};
use component_helpers::{quota, storage};
use controller::{Action, Change, Controller, Error, Informer, WorkQueue};
use daemon::task;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;

use crate::context::Context;
use crate::handlers;
use crate::informers::Informers;
use crate::resource::{DEVICECLASSES, RESOURCECLAIMS, RESOURCEQUOTAS};
use crate::resources::Resources;
use crate::{clock, trim};

use plan::{Charged, Count};
use tally::Tally;

/// Changes are coalesced for this long, so that a burst of pods causes only a few recounts.
const COALESCE_DELAY: Duration = Duration::from_millis(200);
/// Time after which an object that admission has charged is either cached or was never created.
const CHARGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The changes to a quota since its last recount.
#[derive(Default)]
struct Ledger {
    /// Time of the last change of `status.used`.
    charged: Option<Instant>,
    /// Time of the last recount.
    counted: Timestamp,
    /// Usage released by deleted or shrunk objects.
    released: ResourceList,
    /// The names of the objects whose usage has changed, for each resource that has a tally.
    changed: Changed,
    tallies: Tallies,
}

type Changed = HashMap<Resource<'static>, HashSet<String>>;

#[derive(Default)]
struct Tallies {
    /// The state of the quota for which they were made.
    quota: Arc<Value>,
    by_resource: HashMap<Resource<'static>, Tally>,
}

impl Tallies {
    /// Recounts a quota. It reads all objects only of the resources for which `changed` has no entry.
    fn count(
        &mut self,
        quota: &Arc<Value>,
        sources: &[(Resource<'static>, Informer)],
        mut changed: Changed,
        mut sum: ResourceList,
        charged: Option<Charged>,
        now: Timestamp,
    ) -> Count {
        if meta::uid(&self.quota) != meta::uid(quota) || self.quota["spec"] != quota["spec"] {
            *self = Tallies { quota: Arc::clone(quota), ..Tallies::default() };
        }
        let namespace = meta::namespace(quota);
        let mut left_out = Vec::new();
        for (resource, informer) in sources {
            let (mut tally, objects): (_, Box<dyn Iterator<Item = Arc<Value>>>) =
                match self.by_resource.remove(resource).zip(changed.remove(resource)) {
                    Some((mut tally, mut names)) => {
                        names.extend(tally.left_out.drain());
                        names.iter().for_each(|name| tally.remove(name));
                        (tally, Box::new(names.into_iter().filter_map(|name| informer.get(namespace, &name))))
                    }
                    None => (Tally::default(), Box::new(informer.iter_namespace(namespace))),
                };
            objects.for_each(|object| tally.add(quota, *resource, &object, now));
            sum.add(&tally.sum);
            let objects = tally.left_out.clone().into_iter().filter_map(move |name| informer.get(namespace, &name));
            left_out.push(((resource.group.to_owned(), resource.plural.to_owned()), objects));
            self.by_resource.insert(*resource, tally);
        }
        plan::count(quota, left_out, sum, charged, now)
    }
}

/// Tells whether a resource is numerous, and all its changes reach the ledgers. That is not so for Events, or for a
/// resource that can cease to be served.
fn is_followed(resource: Resource<'static>) -> bool {
    trim::COMPACT.contains(&resource) || [PERSISTENTVOLUMECLAIMS, RESOURCECLAIMS].contains(&resource)
}

struct Reconciler {
    client: Client,
    quotas: Informer,
    informers: Informers,
    resources: Arc<Resources>,
    queue: WorkQueue<String>,
    coalescing: Mutex<HashSet<String>>,
    /// Keyed by the quota's `namespace/name`.
    ledgers: Mutex<HashMap<String, Ledger>>,
}

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_resource_quota_syncs);
    context.resources.start().await;
    let reconciler = Arc::new(Reconciler {
        quotas: context.informers.get(RESOURCEQUOTAS),
        client: context.client,
        informers: context.informers,
        resources: context.resources,
        queue: WorkQueue::new(),
        coalescing: Mutex::default(),
        ledgers: Mutex::default(),
    });
    reconciler.quotas.synced().await;
    let this = Arc::clone(&reconciler);
    handlers::on_change(&reconciler.quotas, move |change| match change {
        Change::Applied { old: Some(old), new } if old["spec"] == new["spec"] => {
            let key = meta::key(&new);
            if old["status"]["used"] != new["status"]["used"] {
                this.ledgers.lock().entry(key.clone()).or_default().charged = Some(Instant::now());
            }
            this.enqueue_coalesced(key);
        }
        Change::Deleted(quota) => drop(this.ledgers.lock().remove(&meta::key(&quota))),
        Change::Applied { new, .. } => this.queue.add(meta::key(&new)),
    });
    let mut changes = reconciler.resources.subscribe();
    let this = Arc::clone(&reconciler);
    tokio::spawn(task::lasting("quota usage", async move {
        while let Some((resource, change)) = changes.recv().await {
            if resource.plural == DEVICECLASSES.plural {
                let affected = this.quotas.iter().filter(|quota| counts_claimed_devices(quota));
                affected.for_each(|quota| this.enqueue_coalesced(meta::key(&quota)));
            }
            let quotas = this.quotas.list_namespace(meta::namespace(change.object()));
            if !quotas.is_empty() && concerns_quotas(resource.group, resource.plural, &change) {
                for quota in quotas {
                    let key = meta::key(&quota);
                    let released = freed(&quota, resource.group, resource.plural, &change);
                    this.record(&key, resource, meta::name(change.object()), &released);
                    this.enqueue_coalesced(key);
                }
            }
        }
    }));
    Controller::with_queue("resourcequota_primary", reconciler.queue.clone())
        .workers(workers)
        .run(|key| sync(&reconciler, key))
        .await;
}

/// Tells whether a change can affect usage. Additions and deletions always can.
fn concerns_quotas(group: &str, plural: &str, change: &Change) -> bool {
    let Change::Applied { old: Some(old), new } = change else { return true };
    let now = Timestamp::now();
    let counts = |object: &Value| {
        let classes = storage::attributes_classes(object).map(str::to_owned);
        let ends = object["spec"]["activeDeadlineSeconds"].clone();
        (quota::object_usage(group, plural, object, now), quota::counted_until(object), ends, classes)
    };
    counts(old) != counts(new)
}

/// Returns the usage that a change releases from a quota.
fn freed(quota: &Value, group: &str, plural: &str, change: &Change) -> ResourceList {
    let now = Timestamp::now();
    let uses = |object: &Value| plan::uses(quota, group, plural, object, now);
    match change {
        Change::Applied { old: None, .. } => ResourceList::new(),
        Change::Deleted(object) => uses(object),
        Change::Applied { old: Some(old), new } => {
            let mut freed = uses(old);
            plan::subtract(&mut freed, &uses(new));
            freed
        }
    }
}

fn counts_claimed_devices(quota: &Value) -> bool {
    tree::map_at(quota, &["spec", "hard"]).into_iter().flatten().any(|(name, _)| quota::counts_claimed_devices(name))
}

impl Reconciler {
    fn record(&self, key: &str, resource: Resource<'static>, name: &str, released: &ResourceList) {
        let mut ledgers = self.ledgers.lock();
        let ledger = ledgers.entry(key.to_owned()).or_default();
        ledger.released.add(released);
        if let Some(names) = ledger.changed.get_mut(&resource) {
            names.insert(name.to_owned());
        }
    }

    /// Sums up what the ResourceClaims under a quota use of extended resources.
    async fn claimed(&self, quota: &Value) -> ResourceList {
        let mut sum = ResourceList::new();
        if !counts_claimed_devices(quota) {
            return sum;
        }
        let [claims, classes, pods] = [RESOURCECLAIMS, DEVICECLASSES, PODS].map(|kind| self.informers.get(kind));
        for informer in [&claims, &classes, &pods] {
            informer.synced().await;
        }
        let (namespace, classes) = (meta::namespace(quota), classes.list());
        let in_scope = |claim: &Arc<Value>| quota::in_scope(quota, RESOURCECLAIMS.group, RESOURCECLAIMS.plural, claim);
        for claim in claims.iter_namespace(namespace).filter(in_scope) {
            let owner = meta::controller_of(&claim).filter(|_| meta::annotation(&claim, EXTENDED_CLAIM).is_some());
            let owner = owner.and_then(|owner| pods.get(namespace, tree::str_at(owner, &["name"])));
            let classes = classes.iter().map(AsRef::as_ref);
            sum.add(&quota::extended_usage(&claim, classes, owner.as_deref(), Timestamp::now()));
        }
        sum
    }

    fn enqueue_coalesced(self: &Arc<Self>, key: String) {
        if !self.coalescing.lock().insert(key.clone()) {
            return;
        }
        let this = Arc::clone(self);
        tokio::spawn(task::isolated(async move {
            tokio::time::sleep(COALESCE_DELAY).await;
            this.coalescing.lock().remove(&key);
            this.queue.add(key);
        }));
    }
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    let (namespace, name) = meta::split_key(&key);
    let Some(quota) = reconciler.quotas.get(namespace, name) else { return Ok(Action::AwaitChange) };
    if meta::deletion_timestamp(&quota).is_some() {
        return Ok(Action::AwaitChange);
    }
    let claimed = reconciler.claimed(&quota).await;
    let mut sources = Vec::new();
    for (group, plural) in plan::kinds(&quota) {
        // A resource that is not served has no objects.
        let Some(resource) = reconciler.resources.of_plural(&group, &plural) else { continue };
        let informer = reconciler.informers.get(resource);
        informer.synced().await;
        sources.push((resource, informer));
    }
    let now = Timestamp::now();
    let (released, counted, charged, changed, mut tallies) = {
        let mut ledgers = reconciler.ledgers.lock();
        let ledger = ledgers.entry(key.clone()).or_default();
        let charged = ledger.charged.map(|at| at + CHARGE_TIMEOUT).filter(|arrived| *arrived > Instant::now());
        let followed = sources.iter().map(|(resource, _)| *resource).filter(|resource| is_followed(*resource));
        let changed = std::mem::replace(&mut ledger.changed, followed.map(|kind| (kind, HashSet::new())).collect());
        (ledger.released.clone(), ledger.counted, charged, changed, std::mem::take(&mut ledger.tallies))
    };
    let since = Charged { released: released.clone(), counted };
    let mut count = tallies.count(&quota, &sources, changed, claimed.clone(), Some(since), now);
    if count.has_pending_charges && charged.is_none() {
        // The ledger may lag behind the caches, so only they can say that a charged object was never created.
        count = tallies.count(&quota, &sources, Changed::new(), claimed, None, now);
    }
    if let Some(ledger) = reconciler.ledgers.lock().get_mut(&key) {
        ledger.tallies = tallies;
    }
    if let Some(status) = count.status {
        let mut new = Value::clone(&quota);
        new["status"] = status;
        reconciler.client.update_sub(RESOURCEQUOTAS, Some(namespace), name, "status", &new).await?;
    }
    if let Some(ledger) = reconciler.ledgers.lock().get_mut(&key) {
        plan::subtract(&mut ledger.released, &released);
        ledger.counted = now;
    }
    // The pod still counts at the deadline itself, so requeue just after it.
    let counted_until = count.next.map(|then| clock::until(now, then) + Duration::from_millis(1));
    let arrived = charged.filter(|_| count.has_pending_charges).map(|at| at.saturating_duration_since(Instant::now()));
    Ok([counted_until, arrived].into_iter().flatten().min().map_or(Action::AwaitChange, Action::Requeue))
}
