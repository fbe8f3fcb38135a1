//! persistentvolume-attach-detach-controller: creates VolumeAttachments for the nodes whose pods use a CSI volume, and
//! deletes them when no pod does. It skips drivers that do not require attachment.
//!
//! An iSCSI volume gets one too, which nobody acts on: it only records the node that may log in. Upstream keeps that in
//! memory.
//!
//! A volume is removed from the node's `status.volumesAttached` before its VolumeAttachment is deleted, so that the
//! kubelet never mounts a volume that is being detached. A single worker keeps status updates from racing with
//! detaches.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use apimachinery::{meta, tree};
use client::resource::{NODES, PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES, PODS};
use client::{Client, DeleteParams, Patch};
use controller::{Action, Change, Controller, Error, Informer, WorkQueue, ignore_not_found};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tracing::info;

use self::plan::User;
use crate::context::Context;
use crate::events::Events;
use crate::handlers;
use crate::index::{self, Key};
use crate::pods;
use crate::resource::{CSIDRIVERS, VOLUMEATTACHMENTS};

/// Prefixes of the queue's keys.
const VOLUME: &str = "volume/";
const NODE: &str = "node/";

struct Reconciler {
    client: Client,
    events: Events,
    pods: Informer,
    nodes: Informer,
    claims: Informer,
    volumes: Informer,
    attachments: Informer,
    drivers: Informer,
    /// Transient state that need not survive a restart.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The time at which each attachment became unused, by UID.
    unused: HashMap<String, Instant>,
    /// UIDs of attachments that are being deleted. They are omitted from node statuses even if the cache still has
    /// them.
    detaching: HashSet<String>,
    /// Pairs of pod UID and volume for which a Multi-Attach error has been reported.
    multi_attach_reported: HashSet<(String, String)>,
}

pub async fn run(context: Context) {
    let reconciler = Arc::new(Reconciler {
        pods: context.informers.get(PODS),
        nodes: context.informers.get(NODES),
        claims: context.informers.get(PERSISTENTVOLUMECLAIMS),
        volumes: context.informers.get(PERSISTENTVOLUMES),
        attachments: context.informers.get(VOLUMEATTACHMENTS),
        drivers: context.informers.get(CSIDRIVERS),
        client: context.client,
        events: context.events,
        state: Mutex::default(),
    });
    let all = [
        &reconciler.pods,
        &reconciler.nodes,
        &reconciler.claims,
        &reconciler.volumes,
        &reconciler.attachments,
        &reconciler.drivers,
    ];
    for informer in all {
        informer.synced().await;
    }
    let queue = WorkQueue::new();
    watch_users(&reconciler, &queue);
    watch_attachments(&reconciler, &queue);
    Controller::with_queue("attach-detach", queue).run(|key| sync(&reconciler, key)).await;
}

/// Watches the desired state: pods, claims, volumes and drivers.
fn watch_users(reconciler: &Arc<Reconciler>, queue: &WorkQueue<String>) {
    let this = Arc::clone(reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.pods, move |change| {
        let pod = change.object();
        for claim in pods::claims(pod) {
            if let Some(claim) = this.claims.get(meta::namespace(pod), &claim) {
                to.add(format!("{VOLUME}{}", tree::str_at(&claim, &["spec", "volumeName"])));
            }
        }
        if let Change::Deleted(pod) = &change {
            this.state.lock().multi_attach_reported.retain(|(uid, _)| uid != meta::uid(pod));
        }
    });
    let to = queue.clone();
    handlers::on_change(&reconciler.claims, move |change| {
        to.add(format!("{VOLUME}{}", tree::str_at(change.object(), &["spec", "volumeName"])));
    });
    let to = queue.clone();
    handlers::on_change(&reconciler.volumes, move |change| {
        to.add(format!("{VOLUME}{}", meta::name(change.object())));
    });
    let this = Arc::clone(reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.drivers, move |change| {
        let volumes = index::find(&this.volumes, Key::Driver(meta::name(change.object())));
        volumes.for_each(|volume| to.add(format!("{VOLUME}{}", meta::name(&volume))));
    });
}

/// Watches the actual state: attachments and nodes.
fn watch_attachments(reconciler: &Arc<Reconciler>, queue: &WorkQueue<String>) {
    let this = Arc::clone(reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.attachments, move |change| {
        let attachment = change.object();
        match &change {
            Change::Applied { old, new } => this.record_outcome(old.as_deref(), new),
            Change::Deleted(gone) => {
                let mut state = this.state.lock();
                state.detaching.remove(meta::uid(gone));
                state.unused.remove(meta::uid(gone));
            }
        }
        to.add(format!("{VOLUME}{}", plan::volume_of(attachment)));
        to.add(format!("{NODE}{}", tree::str_at(attachment, &["spec", "nodeName"])));
    });
    let this = Arc::clone(reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.nodes, move |change| {
        if let Change::Applied { old: Some(old), new } = &change
            && !plan::is_relevant_update(old, new)
        {
            return;
        }
        let name = meta::name(change.object());
        to.add(format!("{NODE}{name}"));
        for attachment in index::find(&this.attachments, Key::Node(name)) {
            to.add(format!("{VOLUME}{}", plan::volume_of(&attachment)));
        }
    });
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    match (key.strip_prefix(VOLUME), key.strip_prefix(NODE)) {
        (Some(name), _) => reconciler.volume(name).await,
        (None, Some(name)) => reconciler.update_node_status(name).await.map(|()| Action::AwaitChange),
        (None, None) => Ok(Action::AwaitChange),
    }
}

impl Reconciler {
    async fn volume(&self, name: &str) -> Result<Action, Error> {
        let Some(volume) = self.volumes.get("", name).filter(|volume| plan::is_attachable(volume)) else {
            return Ok(Action::AwaitChange);
        };
        let attachments: Vec<Arc<Value>> = index::find(&self.attachments, Key::Volume(name)).collect();
        let driver = self.drivers.get("", tree::str_at(&volume, &["spec", "csi", "driver"]));
        let requires_attach = !driver.is_some_and(|driver| driver["spec"]["attachRequired"] == false);
        if !requires_attach && attachments.is_empty() {
            return Ok(Action::AwaitChange);
        }
        let pods = if requires_attach { self.users(&volume) } else { Vec::new() };
        let users: Vec<User<'_>> = pods.iter().map(|pod| User::of(pod)).collect();
        let actions = {
            let mut state = self.state.lock();
            let node = |name: &str| self.nodes.get("", name);
            let now = Instant::now();
            let mut unused_for = |uid: &str, unused: bool| {
                if !unused {
                    state.unused.remove(uid);
                    return std::time::Duration::ZERO;
                }
                now - *state.unused.entry(uid.to_owned()).or_insert(now)
            };
            plan::plan(&volume, &users, &attachments, node, &mut unused_for)
        };
        let mut next = Action::AwaitChange;
        for action in actions {
            match action {
                plan::Action::Attach { node } => self.attach(&volume, &node).await?,
                plan::Action::Detach { attachment } => self.detach(&attachment).await?,
                plan::Action::MultiAttachError { node, message } => {
                    self.report_multi_attach(&volume, &pods, &node, &message)
                }
                plan::Action::Wait(delay) => next = Action::Requeue(delay),
            }
        }
        Ok(next)
    }

    /// Returns the pods that use a volume, oldest first.
    fn users(&self, volume: &Value) -> Vec<Arc<Value>> {
        let claim = &volume["spec"]["claimRef"];
        let namespace = tree::str_at(claim, &["namespace"]);
        let name = tree::str_at(claim, &["name"]);
        let bound = self.claims.get(namespace, name).filter(|found| {
            found["metadata"]["uid"] == claim["uid"]
                && tree::str_at(found, &["spec", "volumeName"]) == meta::name(volume)
        });
        if bound.is_none() {
            return Vec::new();
        }
        let users = index::find(&self.pods, Key::VolumeClaim(namespace, name));
        let mut users: Vec<Arc<Value>> = users.filter(|pod| plan::needs_volumes(pod)).collect();
        users.sort_by_cached_key(|pod| (meta::creation_timestamp(pod).to_owned(), meta::name(pod).to_owned()));
        users
    }

    async fn attach(&self, volume: &Value, node: &str) -> Result<(), Error> {
        info!(volume = meta::name(volume), node, "attaching volume");
        match self.client.create(VOLUMEATTACHMENTS, None, &plan::attachment(volume, node)).await {
            Err(error) if !error.is_already_exists() => Err(error.into()),
            _ => Ok(()),
        }
    }

    async fn detach(&self, attachment: &Value) -> Result<(), Error> {
        let node = tree::str_at(attachment, &["spec", "nodeName"]);
        let uid = meta::uid(attachment).to_owned();
        info!(volume = plan::volume_of(attachment), node, "detaching volume");
        self.state.lock().detaching.insert(uid.clone());
        let deleted = async {
            self.update_node_status(node).await?;
            let preconditions = DeleteParams { uid: Some(uid.clone()), ..DeleteParams::default() };
            let response = self.client.delete(VOLUMEATTACHMENTS, None, meta::name(attachment), &preconditions).await;
            ignore_not_found(response)?;
            Ok(())
        };
        let result = deleted.await;
        if result.is_err() {
            self.state.lock().detaching.remove(&uid);
        }
        result
    }

    fn report_multi_attach(&self, volume: &Value, pods: &[Arc<Value>], node: &str, message: &str) {
        for pod in pods.iter().filter(|pod| tree::str_at(pod, &["spec", "nodeName"]) == node) {
            let key = (meta::uid(pod).to_owned(), meta::name(volume).to_owned());
            if self.state.lock().multi_attach_reported.insert(key) {
                self.events.record(pod, "Warning", "FailedAttachVolume", message.to_owned());
            }
        }
    }

    /// Records an attachment's success or failure as events on the waiting pods.
    fn record_outcome(&self, old: Option<&Value>, new: &Value) {
        let Some((kind, reason, message)) = plan::outcome(old, new) else { return };
        let Some(volume) = self.volumes.get("", plan::volume_of(new)) else { return };
        let node = tree::str_at(new, &["spec", "nodeName"]);
        for pod in self.users(&volume).iter().filter(|pod| tree::str_at(pod, &["spec", "nodeName"]) == node) {
            self.events.record(pod, kind, reason, message.clone());
            self.state
                .lock()
                .multi_attach_reported
                .remove(&(meta::uid(pod).to_owned(), meta::name(&volume).to_owned()));
        }
    }

    /// Writes a node's list of attached volumes.
    async fn update_node_status(&self, name: &str) -> Result<(), Error> {
        let Some(node) = self.nodes.get("", name) else { return Ok(()) };
        let attachments: Vec<Arc<Value>> = index::find(&self.attachments, Key::Node(name)).collect();
        let desired = {
            let state = self.state.lock();
            let here = attachments.iter().filter(|a| !state.detaching.contains(meta::uid(a)));
            plan::attached(here, |volume| self.volumes.get("", volume))
        };
        if tree::items(&node, &["status", "volumesAttached"]) == desired {
            return Ok(());
        }
        let list = if desired.is_empty() { Value::Null } else { Value::Array(desired) };
        let patch = Patch::Merge(json!({"status": {"volumesAttached": list}}));
        ignore_not_found(self.client.patch(NODES, None, name, Some("status"), &patch).await)?;
        Ok(())
    }
}
