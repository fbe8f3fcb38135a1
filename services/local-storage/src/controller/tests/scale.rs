//! Checks that the work for one change does not grow with the size of the cluster.

use std::cell::Cell;
use std::time::Duration;

use api_types::{Meta as _, Object as _};
use client::resource::CUSTOMRESOURCEDEFINITIONS;
use controller::metrics::reads_on_this_thread;
use controller_testing::{Cluster, Faults, simulate};
use serde_json::json;
use storage_api::{DRIVER, FINALIZER, LocalVolume};

use super::nodes::run_node;
use super::world::{CLAIM, NFS_ACCESS, QUIET, SHOP, World, bind_or_release, create_basic_objects};
use crate::controller::kinds::{Claim, Node, PersistentVolume};
use crate::controller::{SnapshotController, install, persistent_volumes, run};

/// A time in which the controller finishes its reaction to one change.
const PAUSE: Duration = Duration::from_secs(6);

/// The number of objects that the controller has read from its caches, and of the API requests that it has sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Work {
    cache_reads: u64,
    requests: usize,
}

/// Starts the controller without faults, in a cluster with `count` bound claims whose volumes are all on the node `a`.
/// Each namespace has 25 claims, and the first namespace is [`SHOP`].
async fn start_with_volumes(cluster: &Cluster, count: usize) {
    cluster.set_faults(Faults::NONE);
    create_basic_objects(cluster, "Delete");
    for definition in install::definitions(SnapshotController::Enabled) {
        cluster.create(CUSTOMRESOURCEDEFINITIONS, definition);
    }
    for number in 0..count {
        let name = format!("volume-{number}");
        let namespace = if number < 25 { SHOP.to_owned() } else { format!("tenant-{}", number / 25) };
        let reference = json!({"namespace": namespace, "name": name});
        cluster.create(Claim::RESOURCE, json!({"metadata": reference, "spec": {"volumeName": name}}));
        let spec = json!({"claimRef": reference, "csi": {"driver": DRIVER, "volumeHandle": name}});
        let volume = json!({"metadata": {"name": name}, "spec": spec, "status": {"phase": "Bound"}});
        cluster.create(PersistentVolume::RESOURCE, volume);
        let spec = json!({"nodeName": "a", "claimRef": reference, "persistentVolumeName": name});
        let metadata = json!({"name": name, "finalizers": [FINALIZER]});
        cluster.create(LocalVolume::RESOURCE, json!({"metadata": metadata, "spec": spec}));
    }
    tokio::spawn(daemon::task::isolated(run(cluster.client(), SnapshotController::Enabled, NFS_ACCESS)));
    cluster.settle(QUIET).await;
}

/// Returns the work that the controller does because of `change`.
async fn measure(cluster: &Cluster, change: impl AsyncFnOnce()) -> Work {
    let before = Work { cache_reads: reads_on_this_thread(), requests: cluster.request_count() };
    change().await;
    Work {
        cache_reads: reads_on_this_thread() - before.cache_reads,
        requests: cluster.request_count() - before.requests,
    }
}

/// Provisions and binds one claim. The steps are seconds apart, so that their events are never handled together.
async fn provision_one_claim(world: &World) {
    let cluster = &world.cluster;
    let pause = || cluster.settle(PAUSE);
    world.create_claim(SHOP);
    pause().await;
    let volume_name = persistent_volumes::name_for(cluster.get::<Claim>(SHOP, CLAIM).unwrap().uid());
    let locals = cluster.read(|objects| objects.list_json(LocalVolume::RESOURCE));
    let local = locals.iter().find(|local| local.name().starts_with(&volume_name)).unwrap();
    run_node(cluster, &world.disks, &cluster.get::<LocalVolume>("", local.name()).unwrap());
    pause().await;
    bind_or_release(cluster, &cluster.get("", &volume_name).unwrap());
    pause().await;
    assert_eq!(world.bound_volume(SHOP).as_deref(), Some(local.name()));
}

/// Measures the provisioning of one claim in a cluster that has this many volumes. `0..1` runs a single random seed.
fn work_for_one_claim_among(volumes: usize) -> Work {
    let work = Cell::default();
    simulate(0..1, async |cluster| {
        start_with_volumes(cluster, volumes).await;
        work.set(measure(cluster, async || provision_one_claim(&World::new(cluster)).await).await);
    });
    work.get()
}

#[test]
fn the_work_for_a_new_claim_is_the_same_among_50_and_5000_volumes() {
    /// If a reconciliation takes much CPU time, the controller delays the object's next reconciliation, which can merge
    /// two of them. The counts may thus differ by the cache reads of one reconciliation.
    const READS_OF_ONE_RECONCILIATION: u64 = 4;
    let small = work_for_one_claim_among(50);
    let large = work_for_one_claim_among(5000);
    println!("{small:?} among 50 volumes, {large:?} among 5000");
    assert_eq!(small.requests, large.requests);
    assert!(small.cache_reads.abs_diff(large.cache_reads) <= READS_OF_ONE_RECONCILIATION);
}

#[test]
fn a_heartbeat_of_a_node_reconciles_nothing() {
    simulate(0..1, async |cluster| {
        start_with_volumes(cluster, 10).await;
        let report = async |status: &str| {
            let ready = json!({"type": "Ready", "status": status, "lastHeartbeatTime": "2026-01-01T00:00:00Z"});
            cluster.patch(Node::RESOURCE, "", "a", &json!({"status": {"conditions": [ready]}}));
            cluster.settle(PAUSE).await;
        };
        // The Node stays ready, so the only read is that of the informer, which looks up the Node's previous state.
        assert_eq!(measure(cluster, async || report("True").await).await, Work { cache_reads: 1, requests: 0 });
        // In contrast, a change of readiness reconciles each of the node's 10 volumes.
        assert!(measure(cluster, async || report("Unknown").await).await.cache_reads > 10);
    });
}
