//! Checks that the records on the nodes' disks take precedence over the objects in the store (Corten's etcd). Neither
//! restoring a snapshot of the store nor deleting the CustomResourceDefinition may erase data, or silently start a pod
//! on older data.
//!
//! An [`App`] stands for the pod that uses the claim. Its writes are numbered, and the content of a simulated volume is
//! the number of the last write that the volume has received.

mod random;

use api_types::custom_resource::definition_name;
use api_types::{Meta as _, Object as _};
use client::resource::CUSTOMRESOURCEDEFINITIONS;
use controller_testing::Snapshot;
use serde_json::{Value, json};
use storage_api::{BACKUP_LABEL, FINALIZER, LocalVolume, Orphan, Source, Spec, StorageNode};

use self::random::delete_and_undelete;
use super::nodes::Data;
use super::world::{BACKUP, CLAIM, QUIET, SHOP, World, run_scenario};
use crate::controller::kinds::{Claim, PersistentVolume};
use crate::controller::replace::SUCCESSOR;
use crate::resources::claim_ref;

/// The application that uses the claim, and its administrator.
struct App<'a> {
    world: &'a World,
    /// The number of the last acknowledged write.
    latest: u64,
    replacements: usize,
    /// The restores of a backup that the administrator has confirmed, and that may still take effect.
    restores: Vec<RestoreOrder>,
}

struct RestoreOrder {
    new: String,
    old: String,
    old_generation: u64,
}

impl App<'_> {
    async fn start(world: &World) -> App<'_> {
        world.create_bound_claim(SHOP).await;
        world.cluster.settle(QUIET).await;
        let mut app = App { world, latest: 0, replacements: 0, restores: Vec::new() };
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

    /// Returns true if `data` is the volume of a confirmed restore, which no pod has used yet.
    fn is_restored(&self, data: &Data) -> bool {
        self.restores.iter().any(|order| order.new == data.record.id)
    }

    /// Writes once, if a pod can start and finds its last write or a backup that was asked for. Returns true if it has
    /// written.
    fn write(&mut self) -> bool {
        let Some(data) = self.mountable() else { return false };
        if data.content != self.latest && !self.is_restored(&data) {
            return false;
        }
        // A restore is void once the application has gone on with another volume, or after the node has seen an abort.
        self.restores.retain(|order| order.old == data.record.id && order.old_generation >= data.record.generation);
        self.latest += 1;
        self.world.disks.lock().data.get_mut(&data.record.id).unwrap().content = self.latest;
        true
    }

    /// Returns the volumes outside the trash that have the last write.
    fn newest(&self) -> Vec<Data> {
        let disks = self.world.disks.lock();
        disks.data.values().filter(|data| data.content == self.latest && !data.is_in_trash).cloned().collect()
    }

    /// Returns the volumes with which the application may go on. A confirmed restore gives up the last write.
    fn acceptable(&self) -> Vec<Data> {
        let disks = self.world.disks.lock();
        let is_acceptable = |data: &&Data| !data.is_in_trash && (data.content == self.latest || self.is_restored(data));
        disks.data.values().filter(is_acceptable).cloned().collect()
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

    /// Removes the generations from all objects and disks, as if an earlier release had written them.
    fn forget_generations(&self) {
        let spec = json!({"generation": 0, "replacedBy": null, "replacesGeneration": null});
        for name in self.world.names::<LocalVolume>() {
            let patch = json!({"spec": spec, "status": {"ownership": null}});
            self.world.cluster.patch(LocalVolume::RESOURCE, "", &name, &patch);
        }
        for data in self.world.disks.lock().data.values_mut() {
            (data.record.generation, data.record.replaced_by) = (0, None);
        }
    }

    /// Gives the claim's PersistentVolume the reclaim policy Retain.
    async fn retain(&self) {
        let name = self.world.cluster.get::<Claim>(SHOP, CLAIM).unwrap().spec.volume_name;
        let retain = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
        self.world.cluster.patch(PersistentVolume::RESOURCE, "", &name, &retain);
        self.world.settle().await;
    }

    /// Deletes the claim, and starts over with an empty volume. The old volume is retained.
    async fn start_over(&mut self) {
        self.retain().await;
        self.world.delete_claim();
        self.world.settle().await;
        let id = self.world.create_bound_claim(SHOP).await;
        self.world.settle().await;
        self.restores.clear();
        self.latest += 1;
        self.world.disks.lock().data.get_mut(&id).unwrap().content = self.latest;
    }

    /// Starts to move the volume to the other node, under the conditions of `cortenctl volumes move`.
    fn start_move(&mut self) -> Option<String> {
        let old = self.bound_volume().filter(|old| !old.is_lost() && old.newer_ownership().is_none())?;
        // The application first tries the data that a restore has delivered.
        if self.restores.iter().any(|order| order.new == old.name()) {
            return None;
        }
        self.start_replacement(&old, if old.spec.node_name == "a" { "b" } else { "a" }, None)
    }

    /// Starts to restore an empty backup on `node`, as `cortenctl volumes restore` does.
    fn start_restore(&mut self, node: &str) {
        let Some(old) = self.bound_volume() else { return };
        if let Some(new) = self.start_replacement(&old, node, Some(Source::Backup(BACKUP.parse().unwrap()))) {
            let old_generation = old.latest_generation();
            self.restores.push(RestoreOrder { new, old: old.name().to_owned(), old_generation });
        }
    }

    fn is_replacement_under_way(&self) -> bool {
        self.world.cluster.list::<LocalVolume>().iter().any(|volume| volume.spec.replaces.is_some())
    }

    fn start_replacement(&mut self, old: &LocalVolume, node: &str, source: Option<Source>) -> Option<String> {
        if self.is_replacement_under_way() {
            return None;
        }
        self.replacements += 1;
        let name = format!("{}-{}", if source.is_some() { "restored" } else { "moved" }, self.replacements);
        let spec = Spec {
            node_name: node.to_owned(),
            source,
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

    /// Brings a volume back from the trash, as `cortenctl volumes undelete` does for a claim that is gone.
    async fn undelete(&self, id: &str) {
        let deleted = self.world.disks.lock().data[id].clone();
        assert!(deleted.is_in_trash || deleted.record.retained, "{}", self.describe());
        // The claim names no node, so that no volume is provisioned for it in the meantime.
        let mut claim = super::world::claim(SHOP, CLAIM);
        claim["metadata"]["annotations"] = json!({});
        self.world.cluster.create(Claim::RESOURCE, claim);
        self.bind(&deleted).await;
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
fn a_move_that_an_earlier_release_has_aborted_does_not_run_again() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        world.set_stopped_node("b");
        let target = app.start_move().unwrap();
        world.settle().await;
        app.forget_generations();
        let snapshot = world.cluster.snapshot();
        world.cluster.delete(LocalVolume::RESOURCE, "", &target);
        world.settle().await;
        assert!(app.write());
        app.forget_generations();
        world.settle().await;

        app.restore_store(&snapshot);
        world.set_stopped_node("");
        world.settle().await;
        app.assert_is_healthy();
    });
}

#[test]
fn a_replaced_volume_is_sealed_again_after_a_rollback() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        let snapshot = world.cluster.snapshot();
        let old = world.bound_volume(SHOP).unwrap();
        app.start_restore("b");
        world.settle().await;
        assert!(app.write());
        // An earlier release removes the seal.
        world.disks.lock().data.get_mut(&old).unwrap().record.sealed = false;
        world.cluster.patch(LocalVolume::RESOURCE, "", &old, &json!({"spec": {"sealed": false}}));
        world.settle().await;
        assert!(world.disks.lock().data[&old].record.sealed, "{}", app.describe());
        app.restore_store(&snapshot);
        world.settle().await;
        assert!(app.mountable().is_none(), "{}", app.describe());
    });
}

#[test]
fn no_pod_gets_the_retained_volume_of_an_earlier_claim() {
    run_scenario("Retain", async |world| {
        let mut app = App::start(world).await;
        let snapshot = world.cluster.snapshot();
        app.start_over().await;
        app.restore_store(&snapshot);
        world.settle().await;
        assert!(app.mountable().is_none(), "{}", app.describe());
        app.bind(&app.newest()[0]).await;
        app.assert_is_healthy();
    });
}

#[test]
fn no_pod_gets_a_volume_that_was_given_up_for_an_older_one() {
    run_scenario("Retain", async |world| {
        let mut app = App::start(world).await;
        let original = app.newest().remove(0).record.id;
        app.start_over().await;
        let snapshot = world.cluster.snapshot();
        world.delete_claim();
        world.settle().await;
        app.undelete(&original).await;
        app.restore_store(&snapshot);
        world.settle().await;
        assert!(app.mountable().is_none(), "{}", app.describe());
    });
}

#[test]
fn the_volume_of_an_earlier_claim_does_not_stop_the_application() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        let earlier = app.newest().remove(0);
        app.start_over().await;
        // The node returns after the control plane has given up erasing the volume.
        world.cluster.delete(PersistentVolume::RESOURCE, "", &format!("pvc-{}", earlier.record.claim_ref.uid));
        world.cluster.patch(LocalVolume::RESOURCE, "", &earlier.record.id, &json!({"metadata": {"finalizers": []}}));
        world.cluster.delete(LocalVolume::RESOURCE, "", &earlier.record.id);
        world.disks.lock().data.insert(earlier.record.id.clone(), earlier);
        world.settle().await;
        assert!(app.write() && app.warnings().len() == 1, "{}", app.describe());
    });
}

#[test]
fn a_retained_volume_stays_retained_when_it_is_bound_again() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        let snapshot = world.cluster.snapshot();
        app.retain().await;
        app.start_move().unwrap();
        world.settle().await;
        assert!(app.write());
        app.restore_store(&snapshot);
        world.settle().await;
        app.bind(&app.newest()[0]).await;
        world.delete_claim();
        world.settle().await;
        assert_eq!(app.newest().len(), 1, "{}", app.describe());
    });
}

#[test]
fn a_move_that_a_restore_of_the_store_has_removed_does_not_run_again() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        let before_move = world.cluster.snapshot();
        world.set_stopped_node("b");
        app.start_move().unwrap();
        world.settle().await;
        let during_move = world.cluster.snapshot();
        app.restore_store(&before_move);
        world.settle().await;
        assert!(app.write());

        // This is what `cortenctl store undo-restore` does.
        app.restore_store(&during_move);
        world.set_stopped_node("");
        world.settle().await;
        app.assert_is_healthy();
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
fn no_pod_gets_the_target_of_a_move_while_an_abort_could_erase_it() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        let target = app.start_move().unwrap();
        let is_mountable = || app.mountable().is_some_and(|data| data.record.id == target);
        world.cluster.wait_until("a pod can use the target", is_mountable).await;
        assert_eq!(app.mountable().unwrap().record.generation, 2, "{}", app.describe());
    });
}

#[test]
fn a_move_that_comes_back_without_its_target_can_be_aborted_again() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        let old_node = if app.bound_volume().unwrap().spec.node_name == "a" { "a" } else { "b" };
        let target = app.start_move().unwrap();
        let get = || world.cluster.get::<LocalVolume>("", &target);
        // Without the old volume's node, the move stops in step 3, and that node may miss the abort.
        world.cluster.wait_until("the final backup exists", || get().unwrap().spec.source.is_some()).await;
        world.set_stopped_node(old_node);
        world.settle().await;
        let snapshot = world.cluster.snapshot();
        world.cluster.delete(LocalVolume::RESOURCE, "", &target);
        world.cluster.wait_until("the target is gone", || get().is_none()).await;

        app.restore_store(&snapshot);
        world.set_stopped_node("");
        world.settle().await;
        // With some seeds, the node still finds the abort in its cache, and the move then ends by itself.
        if get().is_some() {
            let warnings = app.warnings().concat();
            assert!(warnings.contains(&format!("kubectl delete localvolume {target}")), "{warnings}");
            assert!(!warnings.contains("volumes restore"), "{warnings}");
            world.cluster.delete(LocalVolume::RESOURCE, "", &target);
            world.settle().await;
        }
        app.assert_is_healthy();
    });
}

#[test]
fn the_last_step_of_a_replacement_does_not_hide_later_writes_to_the_old_volume() {
    for is_move in [true, false] {
        run_scenario("Delete", async |world| {
            let mut app = App::start(world).await;
            let old = app.bound_volume().unwrap();
            let source = (!is_move).then(|| Source::Backup(BACKUP.parse().unwrap()));
            let new = app.start_replacement(&old, "b", source).unwrap();
            let get = |name: &str| world.cluster.get::<LocalVolume>("", name).unwrap();
            let has_successor = || get(&new).metadata.annotation(SUCCESSOR).is_some();
            world.cluster.wait_until("the replacement cannot be aborted any more", has_successor).await;

            // The old volume goes back into service, as it does if a restore of the store removes the replacement.
            let generation = get(old.name()).spec.generation + 1;
            let spec = json!({"sealed": false, "replacedBy": null, "generation": generation});
            world.cluster.patch(LocalVolume::RESOURCE, "", old.name(), &json!({"spec": spec}));
            app.latest += 1;
            world.disks.lock().data.get_mut(old.name()).unwrap().content = app.latest;
            world.settle().await;
            assert!(app.mountable().is_none(), "{}", app.describe());
            assert!(app.warnings().concat().contains(&format!("--volume {}", old.name())), "{}", app.describe());
            app.bind(&app.newest()[0]).await;
            app.assert_is_healthy();
        });
    }
}

#[test]
fn a_restore_waits_for_a_pod_that_has_the_old_volume_mounted() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        let old = world.bound_volume(SHOP);
        world.disks.lock().mounted.clone_from(&old);
        app.start_restore("a");
        world.settle().await;
        assert_eq!(world.bound_volume(SHOP), old);
        world.disks.lock().mounted = None;
        world.set_stopped_node("");
        world.settle().await;
        assert_ne!(world.bound_volume(SHOP), old);
        app.assert_is_healthy();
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
        world.cluster.patch(Claim::RESOURCE, SHOP, CLAIM, &json!({"metadata": {"labels": {BACKUP_LABEL: "true"}}}));
        world.settle().await;
        app.restore_store(&snapshot);
        world.settle().await;
        assert!(world.cluster.list::<LocalVolume>()[0].spec.scheduled_backups, "the recovered volume is not backed up");
        world.create_claim(SHOP);
        world.settle().await;
        assert_eq!((world.bound_volume(SHOP), app.warnings().len()), (None, 1));
        app.bind(&app.newest()[0]).await;
        app.assert_is_healthy();
    });
}

#[test]
fn a_backup_can_be_restored_beside_a_recovered_volume() {
    run_scenario("Delete", async |world| {
        let snapshot = world.cluster.snapshot();
        let app = App::start(world).await;
        app.restore_store(&snapshot);
        world.settle().await;
        let mut claim = super::world::claim(SHOP, CLAIM);
        claim["metadata"]["annotations"][storage_api::RESTORE_ANNOTATION] = BACKUP.into();
        world.cluster.create(Claim::RESOURCE, claim);
        world.settle().await;
        assert!(app.mountable().is_some() && app.warnings().len() == 1, "{}", app.describe());
    });
}

#[test]
fn a_recovered_volume_is_not_backed_up_once_it_is_set_aside() {
    run_scenario("Delete", async |world| {
        let snapshot = world.cluster.snapshot();
        let app = App::start(world).await;
        let id = app.newest().remove(0).record.id;
        world.cluster.patch(Claim::RESOURCE, SHOP, CLAIM, &json!({"metadata": {"labels": {BACKUP_LABEL: "true"}}}));
        world.settle().await;
        app.restore_store(&snapshot);
        world.settle().await;
        world.cluster.patch(LocalVolume::RESOURCE, "", &id, &json!({"spec": {"released": true}}));
        world.settle().await;
        assert!(!world.disks.lock().data[&id].record.scheduled_backups, "{}", app.describe());
    });
}

#[test]
fn a_claim_gets_no_empty_volume_if_its_data_turns_up_during_provisioning() {
    run_scenario("Delete", async |world| {
        let snapshot = world.cluster.snapshot();
        let mut app = App::start(world).await;
        let data = app.newest().remove(0);
        world.set_stopped_node("a");
        app.restore_store(&snapshot);
        world.create_claim(SHOP);
        world.settle().await;
        assert_eq!(world.names::<LocalVolume>().len(), 1, "{}", app.describe());

        // The node reports its orphans before it has created the new volume.
        let status = json!({"orphans": [Orphan::of(&data.record)], "supportsRecovery": true});
        world.cluster.patch(StorageNode::RESOURCE, "", "a", &json!({"status": status}));
        world.settle().await;
        world.set_stopped_node("");
        world.settle().await;
        assert_eq!((world.bound_volume(SHOP), app.warnings().len()), (None, 1), "{}", app.describe());
        app.bind(&data).await;
        app.assert_is_healthy();
        assert_eq!(world.names::<LocalVolume>(), [data.record.id]);
    });
}

#[test]
fn a_claim_can_leave_a_recovered_volume_that_a_later_claim_has_had() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        let snapshot = world.cluster.snapshot();
        delete_and_undelete(&mut app).await;
        app.restore_store(&snapshot);
        world.settle().await;
        // The new LocalVolume names the PersistentVolume of the later claim, which the store does not have.
        app.delete_definition().await;
        world.settle().await;
        app.start_restore("b");
        world.settle().await;
        assert_eq!(world.bound_volume(SHOP).as_deref(), Some("restored-1"), "{}", app.describe());
        assert!(app.warnings().concat().contains("but no PVC uses it"), "{}", app.describe());
    });
}

#[test]
fn a_volume_that_was_retained_stays_retained() {
    // The restored deletion either runs at once, or only after the node has reported its record.
    for is_deleted_at_once in [true, false] {
        run_scenario("Delete", async |world| {
            let app = App::start(world).await;
            let snapshot = world.cluster.snapshot();
            app.retain().await;

            world.set_stopped_node(if is_deleted_at_once { "a" } else { "" });
            app.restore_store(&snapshot);
            world.settle().await;
            world.delete_claim();
            world.settle().await;
            world.set_stopped_node("");
            world.settle().await;
            let is_kept = world.disks.lock().data.values().any(|data| !data.is_in_trash);
            assert!(is_kept && world.names::<LocalVolume>().len() == 1, "{}", app.describe());
        });
    }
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
        app.undelete(&id).await;
        app.assert_is_healthy();

        app.restore_store(&snapshot);
        world.settle().await;
        assert_eq!((app.newest().len(), app.warnings().len()), (1, 1), "{}", app.describe());
    });
}

#[test]
fn a_retained_volume_that_is_bound_again_has_only_one_persistent_volume() {
    run_scenario("Retain", async |world| {
        let mut app = App::start(world).await;
        delete_and_undelete(&mut app).await;
        app.assert_is_healthy();
        assert_eq!(world.names::<PersistentVolume>().len(), 1);
    });
}

#[test]
fn deleting_the_object_of_a_bound_volume_has_no_later_effect() {
    run_scenario("Delete", async |world| {
        let mut app = App::start(world).await;
        world.cluster.delete(LocalVolume::RESOURCE, "", &world.bound_volume(SHOP).unwrap());
        world.settle().await;
        app.assert_is_healthy();
        app.start_restore("b");
        world.settle().await;
        assert_eq!(app.newest().len(), 1, "{}", app.describe());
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
