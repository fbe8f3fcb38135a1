//! Checks that the records on the nodes' disks take precedence over the objects in the store (Corten's etcd). Neither
//! restoring a snapshot of the store nor deleting the CustomResourceDefinition may erase data, or silently start a pod
//! on older data.
//!
//! An [`App`] stands for the pod that uses the claim. Its writes are numbered, and the content of a simulated volume is
//! the number of the last write that the volume has received.

use std::ops::Range;

use api_types::custom_resource::definition_name;
use api_types::{Meta as _, Object as _};
use client::resource::CUSTOMRESOURCEDEFINITIONS;
use controller_testing::{Faults, Snapshot, simulate};
use serde_json::{Value, json};
use storage_api::{FINALIZER, LocalVolume, Orphan, Spec};

use super::nodes::Data;
use super::world::{BACKUP, CLAIM, QUIET, SHOP, World, run_scenario};
use crate::controller::kinds::{Claim, PersistentVolume};
use crate::resources::claim_ref;

/// The application that uses the claim, and its administrator.
struct App<'a> {
    world: &'a World,
    /// The number of the last acknowledged write.
    latest: u64,
    moves: usize,
}

impl App<'_> {
    async fn start(world: &World) -> App<'_> {
        world.create_bound_claim(SHOP).await;
        world.cluster.settle(QUIET).await;
        let mut app = App { world, latest: 0, moves: 0 };
        assert!(app.write());
        app
    }

    /// Returns the data that a pod would get if it started now.
    fn mountable(&self) -> Option<Data> {
        let name = self.world.bound_volume(SHOP)?;
        let disks = self.world.disks.lock();
        let data = disks.data.get(&name)?;
        if data.is_in_trash || data.record.sealed || data.node == disks.stopped_node {
            return None;
        }
        Some(data.clone())
    }

    /// Writes once, if a pod can start and finds its last write. Returns true if it has written.
    fn write(&mut self) -> bool {
        let Some(data) = self.mountable().filter(|data| data.content == self.latest) else { return false };
        self.latest += 1;
        self.world.disks.lock().data.get_mut(&data.record.id).unwrap().content = self.latest;
        true
    }

    /// Returns the volumes outside the trash that have the last write.
    fn newest(&self) -> Vec<Data> {
        let disks = self.world.disks.lock();
        disks.data.values().filter(|data| data.content == self.latest && !data.is_in_trash).cloned().collect()
    }

    /// Returns what `cortenctl health` would warn of.
    fn warnings(&self) -> Vec<String> {
        self.world.cluster.list::<LocalVolume>().iter().filter_map(LocalVolume::disagreement).collect()
    }

    fn bound_volume(&self) -> Option<LocalVolume> {
        self.world.cluster.get("", &self.world.bound_volume(SHOP)?)
    }

    fn restore_store(&self, snapshot: &Snapshot) {
        self.world.disks.lock().is_store_restored = true;
        self.world.cluster.restore(snapshot);
    }

    /// Starts to move the volume to the other node, under the conditions of `cortenctl volumes move`.
    fn start_move(&mut self) -> Option<String> {
        let old = self.bound_volume().filter(|old| !old.is_lost() && old.newer_ownership().is_none())?;
        if self.world.cluster.list::<LocalVolume>().iter().any(|volume| volume.spec.replaces.is_some()) {
            return None;
        }
        self.moves += 1;
        let name = format!("moved-{}", self.moves);
        let spec = Spec {
            node_name: if old.spec.node_name == "a" { "b" } else { "a" }.to_owned(),
            claim_ref: old.spec.claim_ref.clone(),
            bytes: old.spec.bytes,
            replaces: Some(old.name().to_owned()),
            replaces_generation: Some(old.latest_generation()),
            ..Spec::default()
        };
        let metadata = json!({"name": name, "finalizers": [FINALIZER]});
        self.world.cluster.create(LocalVolume::RESOURCE, json!({"metadata": metadata, "spec": spec}));
        Some(name)
    }

    /// Requests that the claim be bound to `data`, as `cortenctl volumes bind` does, and waits for the result.
    async fn bind(&self, data: &Data) {
        let cluster = &self.world.cluster;
        let name = &data.record.id;
        let claim = claim_ref(&cluster.get::<Claim>(SHOP, CLAIM).unwrap());
        let existing = cluster.get::<LocalVolume>("", name);
        let bound = self.bound_volume();
        let spec = Orphan::of(&data.record).binding(&data.node, claim, existing.as_ref(), bound.as_ref());
        if !cluster.patch(LocalVolume::RESOURCE, "", name, &json!({"spec": spec.as_binding_patch()})) {
            let metadata = json!({"name": name, "finalizers": [FINALIZER]});
            cluster.create(LocalVolume::RESOURCE, json!({"metadata": metadata, "spec": spec}));
        }
        self.world.settle().await;
    }

    /// Deletes the CRD of LocalVolumes as the API server does: it stays until all its objects are gone.
    async fn delete_definition(&self) {
        let cluster = &self.world.cluster;
        let name = definition_name(LocalVolume::RESOURCE);
        let set_finalizers = |finalizers: Value| {
            cluster.patch(CUSTOMRESOURCEDEFINITIONS, "", &name, &json!({"metadata": {"finalizers": finalizers}}));
        };
        set_finalizers(json!(["customresourcecleanup.apiextensions.k8s.io"]));
        cluster.delete(CUSTOMRESOURCEDEFINITIONS, "", &name);
        let is_empty = || {
            let names = self.world.names::<LocalVolume>();
            for name in &names {
                cluster.delete(LocalVolume::RESOURCE, "", name);
            }
            names.is_empty()
        };
        cluster.wait_until("the LocalVolumes are gone", is_empty).await;
        set_finalizers(json!([]));
        cluster.wait_until("the definition is back", || cluster.serves(LocalVolume::RESOURCE)).await;
    }

    /// Describes the disks and the LocalVolumes, for the message of a failure.
    fn describe(&self) -> String {
        let mut lines =
            vec![format!("the last write is {}, and the claim has {:?}", self.latest, self.world.bound_volume(SHOP))];
        for Data { node, record, content, is_in_trash } in self.world.disks.lock().data.values() {
            let state = json!({"trash": is_in_trash, "sealed": record.sealed, "released": record.released});
            lines.push(format!("{} on {node} has {content}: {state} {}", record.id, json!(record.ownership())));
        }
        for volume in self.world.cluster.list::<LocalVolume>() {
            lines.push(json!(volume).to_string());
        }
        lines.join("\n")
    }

    #[track_caller]
    fn assert_is_healthy(&mut self) {
        assert_eq!(self.warnings(), [""; 0], "{}", self.describe());
        assert!(self.write(), "{}", self.describe());
    }
}

#[test]
fn an_aborted_move_does_not_run_again() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        // The target node `b` is stopped, so the move stalls after the final backup, from which `b` would restore.
        world.set_stopped_node("b");
        let target = app.start_move().unwrap();
        world.settle().await;
        let snapshot = world.cluster.snapshot();
        world.cluster.delete(LocalVolume::RESOURCE, "", &target);
        world.settle().await;
        assert!(app.write());

        // The old volume's node `a` is stopped, so node `b` fills the target before `a` reports the move as outdated.
        world.set_stopped_node("a");
        app.restore_store(&snapshot);
        world.settle().await;
        world.set_stopped_node("");
        world.settle().await;
        app.assert_is_healthy();
        assert_eq!(world.names::<LocalVolume>().len(), 1, "{}", app.describe());
    });
}

#[test]
fn an_aborted_move_keeps_a_target_that_pods_may_have_used() {
    run_scenario("Delete", async |world| {
        let app = App::start(world).await;
        let old = app.bound_volume().unwrap();
        // A restored snapshot has the target after step 3 of a move, which can no longer finish.
        let spec = Spec {
            node_name: "b".to_owned(),
            claim_ref: old.spec.claim_ref.clone(),
            bytes: old.spec.bytes,
            source: Some(storage_api::Source::Backup(BACKUP.parse().unwrap())),
            replaces: Some("gone".to_owned()),
            generation: 1,
            ..Spec::default()
        };
        let metadata = json!({"name": "target", "finalizers": [FINALIZER]});
        world.cluster.create(LocalVolume::RESOURCE, json!({"metadata": metadata, "spec": spec}));
        world.settle().await;
        let target = world.cluster.get::<LocalVolume>("", "target");
        assert!(target.is_some_and(|target| target.awaits_claim()), "{}", app.describe());
    });
}

#[test]
fn a_moved_claim_is_pointed_to_its_new_volume() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        let snapshot = world.cluster.snapshot();
        let target = app.start_move().unwrap();
        world.settle().await;
        assert!(app.write());
        app.restore_store(&snapshot);
        world.settle().await;
        assert!(app.mountable().is_none());
        let warnings = app.warnings();
        assert!(!warnings.is_empty() && warnings.iter().all(|text| text.contains(&format!("--volume {target}"))));
        app.bind(&app.newest()[0]).await;
        app.assert_is_healthy();
    });
}

#[test]
fn no_pod_gets_a_volume_that_was_replaced_while_its_node_did_not_answer() {
    run_scenario("Delete", async |world| {
        let app = App::start(world).await;
        let snapshot = world.cluster.snapshot();
        world.set_stopped_node("a");
        world.start_replacement(json!({"backup": BACKUP}));
        world.cluster.wait_until("the volume is replaced", || world.bound_volume(SHOP).as_deref() == Some("new")).await;
        world.settle().await;
        app.restore_store(&snapshot);
        world.settle().await;
        world.set_stopped_node("");
        world.settle().await;
        assert!(app.mountable().is_none() && app.warnings()[0].contains("--volume new"), "{}", app.describe());
    });
}

#[test]
fn a_claim_gets_no_empty_volume_beside_its_data() {
    run_scenario("Delete", async |world| {
        let snapshot = world.cluster.snapshot();
        let mut app = App::start(world).await;
        app.restore_store(&snapshot);
        world.settle().await;
        world.create_claim(SHOP);
        world.settle().await;
        assert_eq!((world.bound_volume(SHOP), app.warnings().len()), (None, 1));
        app.bind(&app.newest()[0]).await;
        app.assert_is_healthy();
    });
}

#[test]
fn a_deletion_that_was_undone_does_not_run_again() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        let id = app.newest()[0].record.id.clone();
        world.delete_claim();
        world.run_for_a_while().await;
        let snapshot = world.cluster.snapshot();
        world.settle().await;
        let deleted = world.disks.lock().data[&id].clone();
        assert!(deleted.is_in_trash);
        // The claim names no node, so that no volume is provisioned for it in the meantime.
        let mut claim = super::world::claim(SHOP, CLAIM);
        claim["metadata"]["annotations"] = json!({});
        world.cluster.create(Claim::RESOURCE, claim);
        app.bind(&deleted).await;
        app.assert_is_healthy();

        app.restore_store(&snapshot);
        world.settle().await;
        assert_eq!((app.newest().len(), app.warnings().len()), (1, 1), "{}", app.describe());
    });
}

#[test]
fn deleting_the_definition_erases_nothing() {
    run_scenario("Retain", async |world| {
        let mut app = App::start(world).await;
        app.delete_definition().await;
        world.settle().await;
        app.assert_is_healthy();

        // A retained volume without a PersistentVolume comes back too, and causes no warning.
        world.delete_claim();
        world.cluster.delete(PersistentVolume::RESOURCE, "", &world.names::<PersistentVolume>()[0]);
        world.settle().await;
        app.delete_definition().await;
        world.settle().await;
        assert_eq!((app.newest().len(), world.names::<LocalVolume>().len()), (1, 1));
        assert_eq!(app.warnings(), [""; 0]);
    });
}

#[test]
fn a_volume_follows_its_disk_to_another_node() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        for data in world.disks.lock().data.values_mut() {
            "b".clone_into(&mut data.node);
        }
        world.set_stopped_node("a");
        world.settle().await;
        app.bind(&app.newest()[0]).await;
        app.assert_is_healthy();
        let volume = world.cluster.read(|objects| objects.list_json(PersistentVolume::RESOURCE)).remove(0);
        assert!(volume["spec"]["nodeAffinity"].to_string().contains(r#"["b"]"#), "{volume}");
    });
}

#[test]
fn random_operations_and_restores_lose_no_write() {
    run_random_operations(0..8);
}

#[test]
#[ignore = "takes minutes"]
fn soak_random_operations_and_restores() {
    run_random_operations(8..500);
}

fn run_random_operations(seeds: Range<u64>) {
    const OPERATIONS: usize = 30;
    simulate(seeds, async |cluster| {
        let world = World::start(cluster, "Delete").await;
        let mut snapshots = vec![cluster.snapshot()];
        let mut app = App::start(&world).await;
        for _ in 0..OPERATIONS {
            match cluster.random(16) {
                0..=3 => drop(app.start_move()),
                4 | 5 => abort_replacements(&world),
                6..=9 => snapshots.push(cluster.snapshot()),
                10 | 11 => app.restore_store(&snapshots[cluster.random(snapshots.len())]),
                12 | 13 => world.set_stopped_node(["", "", "a", "b"][cluster.random(4)]),
                14 => app.delete_definition().await,
                _ => recover(&mut app).await,
            }
            world.run_for_a_while().await;
            // A deployment tool applies the claim again if a restore has removed it.
            if cluster.get::<Claim>(SHOP, CLAIM).is_none() {
                world.create_claim(SHOP);
            }
            app.write();
            assert!(!app.newest().is_empty(), "a write is gone: {}", app.describe());
        }
        recover(&mut app).await;
    });
}

fn abort_replacements(world: &World) {
    for volume in world.cluster.list::<LocalVolume>() {
        if volume.spec.replaces.is_some() && !volume.spec.recovered {
            world.cluster.delete(LocalVolume::RESOURCE, "", volume.name());
        }
    }
}

/// Suspends the faults, and acts as the administrator. If the claim's volume lacks the last write, a warning must name
/// a volume that has that write. Once the remedies from the warnings have been applied, no warning may be left.
async fn recover(app: &mut App<'_>) {
    let world = app.world;
    world.set_stopped_node("");
    world.settle().await;
    // Being bound to the newest data is not enough. The claim may still be blocked until a volume with older data is
    // released, so the bound volume must also have no warning.
    let is_on_newest = app.bound_volume().is_some_and(|bound| {
        bound.disagreement().is_none() && app.newest().iter().any(|data| data.record.id == bound.name())
    });
    if !is_on_newest {
        let warnings = app.warnings().join("\n");
        let on_disks = world.disks.lock().data.clone();
        let mut named: Vec<&String> =
            on_disks.keys().filter(|id| warnings.contains(&format!("--volume {id}`"))).collect();
        // Before it asks for confirmation, `cortenctl volumes bind` says which volume has replaced the named one. The
        // administrator thus also learns of each successor of a named volume.
        for _ in 0..on_disks.len() {
            let successors: Vec<_> =
                named.iter().filter_map(|id| on_disks.get(*id)?.record.replaced_by.as_ref()).collect();
            named.extend(successors);
            named.sort();
            named.dedup();
        }
        let newest = app.newest();
        let candidates: Vec<&Data> = newest.iter().filter(|data| named.contains(&&data.record.id)).collect();
        assert!(!candidates.is_empty(), "no warning names the data:\n{warnings}\n{}", app.describe());
        // Prefer a volume that has not been replaced.
        let not_replaced = candidates.iter().copied().find(|data| data.record.replaced_by.is_none());
        app.bind(not_replaced.unwrap_or(candidates[0])).await;
    }
    for volume in world.cluster.list::<LocalVolume>() {
        if volume.is_lost() {
            world.cluster.delete(LocalVolume::RESOURCE, "", volume.name());
        } else if volume.awaits_claim() {
            world.cluster.patch(LocalVolume::RESOURCE, "", volume.name(), &json!({"spec": {"released": true}}));
        }
    }
    world.settle().await;
    app.assert_is_healthy();
    world.cluster.set_faults(Faults::ALL);
}
