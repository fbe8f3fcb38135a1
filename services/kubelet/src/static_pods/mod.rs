//! Static pods: run from manifest files without the API server, and published as mirror pods.
//!
//! [`source`] reads the files, [`mirror`] manages the mirrors and this module reconciles the two. A changed manifest is
//! a new pod, which starts only after its predecessor has terminated. Orphaned mirror pods are deleted even without a
//! `staticPodPath`, because nothing else would remove them.

mod mirror;
pub mod source;
mod watch;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use controller::{Action, All, Controller, WorkQueue};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use serde_json::Value;
use tokio::sync::Mutex;

use crate::pod::{MIRROR_ANNOTATION, Pod};
use crate::pod_workers::PodWorkers;
use crate::shared::Shared;
use source::Manifests;
use watch::ManifestWatch;

const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// Reconciles static pods and their mirrors until shutdown.
pub async fn run(shared: Arc<Shared>, workers: PodWorkers, shutdown: Shutdown) {
    let path = Some(PathBuf::from(&shared.config.static_pod_path)).filter(|path| !path.as_os_str().is_empty());
    let mut files = ManifestWatch::new(path.clone());
    let api_pods = shared.pods.clone();
    let exits = workers.exits();
    let static_pods = Mutex::new(StaticPods { shared, workers, path, pods: Manifests::new(), problems: Vec::new() });
    let have_files_changed = AtomicBool::new(true);
    let reconcile = async |All| {
        let mut static_pods = static_pods.lock().await;
        if have_files_changed.swap(false, Ordering::Relaxed) {
            static_pods.read();
        }
        static_pods.reconcile().await?;
        Ok(Action::AwaitChange)
    };
    let queue = WorkQueue::new();
    let local_events = async {
        let mut is_synced = false;
        loop {
            queue.add(All);
            tokio::select! {
                () = files.changed() => have_files_changed.store(true, Ordering::Relaxed),
                () = api_pods.synced(), if !is_synced => is_synced = true,
                () = exits.notified() => {}
            }
        }
    };
    // Static pods must start without an API server, so the controller does not wait for the cache.
    let controller = Controller::with_queue("static-pods", queue.clone())
        .backoff(RETRY)
        .watches_optional(&api_pods, |change| is_mirror(change.object()).then_some(All));
    tokio::select! {
        () = shutdown.wait() => {}
        () = local_events => {}
        () = controller.run(reconcile) => {}
    }
}

fn is_mirror(object: &Value) -> bool {
    object["metadata"]["annotations"][MIRROR_ANNOTATION].is_string()
}

struct StaticPods {
    shared: Arc<Shared>,
    workers: PodWorkers,
    /// The manifest file or directory, if configured.
    path: Option<PathBuf>,
    pods: Manifests,
    problems: Vec<String>,
}

impl StaticPods {
    fn read(&mut self) {
        let Some(path) = &self.path else { return };
        let (pods, problems) = source::read(path, &self.shared.node_name);
        for problem in problems.iter().filter(|p| !self.problems.contains(p)) {
            tracing::error!(problem, "failed to read a static pod manifest");
        }
        (self.pods, self.problems) = (pods, problems);
    }

    /// Starts new pods, stops removed ones and updates the mirrors.
    async fn reconcile(&mut self) -> Result<(), client::Error> {
        self.reconcile_workers();
        self.shared.static_pods_read.store(true, Ordering::Relaxed);
        if !self.shared.pods.is_synced() {
            return Ok(());
        }
        let listed = self.shared.pods.list();
        let mirrors: BTreeMap<String, Arc<Value>> = listed
            .into_iter()
            .filter(|object| is_mirror(object))
            .map(|object| {
                let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
                (format!("{}/{}", text("namespace"), text("name")), object.clone())
            })
            .collect();
        let plan = mirror::plan(&self.pods, &mirrors);
        for (uid, mirror_uid) in &plan.up_to_date {
            if let Some(mirror) = mirrors.values().find(|m| m["metadata"]["uid"] == mirror_uid.as_str()) {
                self.shared.status_manager.set_mirror(uid, mirror);
            }
        }
        for (name, uid) in &plan.delete {
            mirror::delete(&self.shared.client, name, uid).await?;
        }
        let Some(node) = self.shared.node.get("", &self.shared.node_name) else { return Ok(()) };
        for name in &plan.create {
            let object = mirror::object(&self.pods[name], &node);
            mirror::create(&self.shared.client, name, &object).await?;
        }
        Ok(())
    }

    fn reconcile_workers(&self) {
        let running = self.workers.static_pods();
        for (uid, name, grace) in &running {
            let is_desired = self.pods.get(name).is_some_and(|p| p["metadata"]["uid"] == uid.as_str());
            if !is_desired {
                self.workers.remove(uid, *grace);
            }
        }
        for (name, object) in &self.pods {
            // This pod or its predecessor still has a worker, whose exit triggers another reconcile.
            if running.iter().any(|(_, n, _)| n == name) {
                continue;
            }
            match Pod::from_value(object) {
                Ok(pod) => self.workers.run_static(pod),
                Err(error) => tracing::error!(name, %error, "failed to decode the static pod"),
            }
        }
    }
}
