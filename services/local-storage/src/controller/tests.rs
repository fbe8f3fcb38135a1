//! Whole lives of volumes on a model of the cluster. Controllers, nodes and the binder take turns at random, and a
//! controller may die after any write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::meta;
use client::Resource;
use fuzzing::Random;
use serde_json::{Value, json};
use storage_api::{DRIVER, FINALIZER, SELECTED_NODE};

use super::WATCHES;
use super::plan::{Cache, Plan, Write, is_deleted};
use super::request::{bytes, handle};
use crate::resources::{
    CLAIMS, CLASSES, CONTENTS, DEFINITIONS, LEASES, LOCAL_SNAPSHOTS, LOCAL_VOLUMES, NAMESPACES, NODES,
    PERSISTENTVOLUMES, SNAPSHOTS,
};

const NOW: &str = "2026-01-02T00:00:00Z";
const BACKUP: &str = "a/ns/data/v/20260101T000000Z";

struct Model {
    /// By resource and name; there is one namespace of each.
    objects: BTreeMap<(&'static str, String), Value>,
    /// The IDs of what the nodes have on their disks.
    disks: BTreeSet<String>,
    /// A node that has no room.
    full: &'static str,
    reasons: BTreeSet<&'static str>,
    random: Random,
    writes: u64,
}

impl Cache for Model {
    fn is_synced(&self, _: Resource<'_>) -> bool {
        true
    }

    fn get(&self, resource: Resource<'_>, _: &str, name: &str) -> Option<Arc<Value>> {
        self.list(resource, None).into_iter().find(|object| meta::name(object) == name)
    }

    fn list(&self, resource: Resource<'_>, _: Option<(&str, &str)>) -> Vec<Arc<Value>> {
        let of_resource = self.objects.iter().filter(|((plural, _), _)| *plural == resource.plural);
        of_resource.map(|(_, object)| Arc::new(object.clone())).collect()
    }
}

impl Model {
    /// A cluster with the nodes `a` and `b`, and the claim `data`, for which the scheduler has chosen `a`.
    fn new(seed: u64, policy: &str) -> Model {
        let (objects, disks, reasons) = Default::default();
        let mut model = Model { objects, disks, full: "", reasons, random: Random(seed), writes: 0 };
        for name in ["a", "b"] {
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            model.create(NODES, json!({"metadata": {"name": name}, "status": status}));
        }
        model.create(CLASSES, json!({"metadata": {"name": "c"}, "provisioner": DRIVER, "reclaimPolicy": policy}));
        let annotations = json!({SELECTED_NODE: "a", "volume.kubernetes.io/storage-provisioner": DRIVER});
        let spec = json!({"storageClassName": "c", "resources": {"requests": {"storage": "1Gi"}}});
        model.create(
            CLAIMS,
            json!({"metadata": {"namespace": "ns", "name": "data", "annotations": annotations}, "spec": spec}),
        );
        model
    }

    fn create(&mut self, resource: Resource<'static>, mut object: Value) {
        object["metadata"]["uid"] = format!("uid{}", self.writes).into();
        object["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z".into();
        let name = meta::name(&object).to_owned();
        assert!(self.objects.insert((resource.plural, name.clone()), json!({})).is_none(), "{name} exists");
        self.patch(resource, &name, &object);
    }

    fn patch(&mut self, resource: Resource<'static>, name: &str, patch: &Value) {
        let key = (resource.plural, name.to_owned());
        let old = self.objects.remove(&key).unwrap();
        let mut new = apimachinery::patch::merge(old.clone(), patch).unwrap();
        if new != old {
            self.writes += 1;
            new["metadata"]["resourceVersion"] = self.writes.to_string().into();
        }
        if !is_deleted(&new) || !meta::finalizers(&new).is_empty() {
            self.objects.insert(key, new);
        }
    }

    fn delete(&mut self, resource: Resource<'static>, name: &str) {
        self.patch(resource, name, &json!({"metadata": {"deletionTimestamp": NOW}}));
    }

    fn names(&self, resource: Resource<'_>) -> Vec<String> {
        self.list(resource, None).iter().map(|object| meta::name(object).to_owned()).collect()
    }

    fn bound_handle(&self) -> Option<String> {
        let claim = self.get(CLAIMS, "", "data")?;
        Some(handle(&*self.get(PERSISTENTVOLUMES, "", claim["spec"]["volumeName"].as_str()?)?)?.to_owned())
    }

    /// Gives one object its turn.
    fn step(&mut self) {
        let (plural, name) = self.objects.keys().nth(self.random.below(self.objects.len())).unwrap().clone();
        let watch = WATCHES.iter().find(|watch| watch.resource.plural == plural).unwrap();
        let object = self.objects[&(plural, name)].clone();
        match (self.random.below(2), watch.decide) {
            (0, _) if [LOCAL_VOLUMES, LOCAL_SNAPSHOTS].contains(&watch.resource) => self.node(watch.resource, &object),
            (0, _) if watch.resource == PERSISTENTVOLUMES => self.binder(&object),
            (_, Some(decide)) => {
                let mut plan = Plan::new(self, NOW.parse().unwrap(), true);
                decide(&mut plan, &object);
                let Plan { mut writes, events, .. } = plan;
                self.reasons.extend(events.iter().map(|event| event.reason));
                if self.random.below(3) == 0 {
                    writes.truncate(self.random.below(writes.len() + 1));
                }
                writes.into_iter().all(|write| self.write(write));
            }
            _ => {}
        }
        assert!(self.bound_handle().is_none_or(|id| self.disks.contains(&id)), "a claim has lost its data");
    }

    fn write(&mut self, write: Write) -> bool {
        match write {
            Write::Create(resource, object) => self.create(resource, object),
            Write::Patch(at, _, patch) => {
                let current = self.get(at.resource, "", &at.name);
                if current.is_none_or(|object| meta::resource_version(&object) != meta::resource_version(&patch)) {
                    return false;
                }
                self.patch(at.resource, &at.name, &patch);
            }
            Write::Delete(at, _) => self.delete(at.resource, &at.name),
            Write::MakeFolder(_) | Write::RemoveFolder(_) => {}
        }
        true
    }

    fn node(&mut self, resource: Resource<'static>, local: &Value) {
        let (name, spec) = (meta::name(local), &local["spec"]);
        let node = spec["nodeName"].as_str().unwrap();
        let status =
            if self.get(NODES, "", node).is_none() || (spec["replaces"].is_string() && spec["source"].is_null()) {
                return;
            } else if spec["erase"] == true {
                self.disks.remove(name);
                json!({"erased": true})
            } else if node == self.full {
                json!({"problem": {"reason": "NoRoom", "message": "full"}})
            } else {
                self.disks.insert(name.to_owned());
                let bytes = spec["bytes"].as_u64().max(local["status"]["bytes"].as_u64());
                let backup = json!({"last": BACKUP, "request": spec["backupRequest"]});
                json!({"created": NOW, "format": spec["format"], "bytes": bytes, "backup": backup})
            };
        self.patch(resource, name, &json!({"status": status}));
    }

    fn binder(&mut self, volume: &Value) {
        let claim = self.get(CLAIMS, "", "data");
        if claim.is_some() {
            let status = json!({"phase": "Bound", "capacity": volume["spec"]["capacity"]});
            self.patch(CLAIMS, "data", &json!({"spec": {"volumeName": meta::name(volume)}, "status": status}));
        }
        let phase = if claim.is_some() { "Bound" } else { "Released" };
        self.patch(PERSISTENTVOLUMES, meta::name(volume), &json!({"status": {"phase": phase}}));
    }

    fn wander(&mut self) {
        (0..self.random.below(120)).for_each(|_| self.step());
    }

    fn settle(&mut self) {
        for _ in 0..20 {
            let before = self.writes;
            (0..40 * self.objects.len()).for_each(|_| self.step());
            if self.writes == before {
                return;
            }
        }
        panic!("it never rests: {:#?}", self.objects);
    }

    fn replace(&mut self, source: Value) -> String {
        let old = self.bound_handle().unwrap();
        let mut spec = self.get(LOCAL_VOLUMES, "", &old).unwrap()["spec"].clone();
        for (field, value) in [("nodeName", json!("b")), ("replaces", json!(old)), ("source", source)] {
            spec[field] = value;
        }
        spec["persistentVolumeName"] = Value::Null;
        self.create(LOCAL_VOLUMES, json!({"metadata": {"name": "new", "finalizers": [FINALIZER]}, "spec": spec}));
        old
    }
}

fn for_seeds(policy: &str, life: impl Fn(&mut Model)) {
    for seed in 1..=15 {
        println!("seed {seed}");
        life(&mut Model::new(seed, policy));
    }
}

#[test]
fn a_claim_that_is_deleted_at_any_time_leaves_nothing() {
    for_seeds("Delete", |model| {
        model.wander();
        model.delete(CLAIMS, "data");
        model.settle();
        assert_eq!(
            (model.disks.len(), model.names(LOCAL_VOLUMES), model.names(PERSISTENTVOLUMES)),
            (0, vec![], vec![])
        );
    });
}

#[test]
fn retained_data_outlives_claim_and_volume() {
    for_seeds("Retain", |model| {
        while model.bound_handle().is_none() {
            model.step();
        }
        model.delete(PERSISTENTVOLUMES, &model.names(PERSISTENTVOLUMES)[0]);
        model.wander();
        model.delete(CLAIMS, "data");
        model.settle();
        assert_eq!((model.disks.len(), model.names(PERSISTENTVOLUMES)), (1, vec![]));
    });
}

#[test]
fn a_node_without_room_gives_the_claim_back_to_the_scheduler() {
    for_seeds("Delete", |model| {
        model.full = "a";
        model.settle();
        assert_eq!(meta::annotation(&model.get(CLAIMS, "", "data").unwrap(), SELECTED_NODE), None);
        assert!(model.names(LOCAL_VOLUMES).is_empty() && model.reasons.contains("ProvisioningFailed"));
    });
}

#[test]
fn a_move_is_made_wholly_or_not_at_all() {
    for is_aborted in [false, true] {
        for_seeds("Delete", |model| {
            model.settle();
            model.replace(Value::Null);
            model.wander();
            if is_aborted {
                model.delete(LOCAL_VOLUMES, "new");
            }
            model.settle();
            let bound = model.bound_handle().unwrap();
            assert!(bound == "new" || is_aborted);
            assert_eq!(model.get(LOCAL_VOLUMES, "", &bound).unwrap()["spec"]["sealed"], false);
            assert_eq!(
                (Vec::from_iter(model.disks.clone()), model.names(LOCAL_VOLUMES)),
                (vec![bound.clone()], vec![bound])
            );
        });
    }
}

#[test]
fn a_restore_keeps_the_volume_of_a_node_that_may_return() {
    for_seeds("Delete", |model| {
        model.settle();
        model.delete(NODES, "a");
        model.settle();
        assert!(model.reasons.contains("VolumeUnreachable"));
        let old = model.replace(json!({"backup": BACKUP}));
        model.settle();
        assert_eq!(model.bound_handle().as_deref(), Some("new"));
        model.delete(CLAIMS, "data");
        model.settle();
        assert_eq!((Vec::from_iter(model.disks.clone()), model.names(LOCAL_VOLUMES)), (vec![old.clone()], vec![old]));
    });
}

#[test]
fn a_snapshot_that_is_deleted_at_any_time_leaves_nothing_and_upstreams_controller_is_left_alone() {
    for has_lease in [false, true] {
        for_seeds("Delete", |model| {
            let spec = json!({"renewTime": if has_lease { NOW } else { "2026-01-01T00:00:00Z" }});
            model.create(LEASES, json!({"metadata": {"name": "leader"}, "spec": spec}));
            model.create(DEFINITIONS, json!({"metadata": {"name": "volumesnapshotclasses.snapshot.storage.k8s.io"}}));
            model.settle();
            let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
            for name in ["early", "late"] {
                model.create(SNAPSHOTS, json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec}));
            }
            (0..3).for_each(|_| model.wander());
            model.delete(SNAPSHOTS, "early");
            model.settle();
            assert_eq!(model.get(SNAPSHOTS, "", "late").unwrap()["status"]["readyToUse"] == true, !has_lease);
            model.patch(SNAPSHOTS, "late", &json!({"metadata": {"finalizers": null}}));
            model.delete(SNAPSHOTS, "late");
            model.delete(CLAIMS, "data");
            model.settle();
            let left = [SNAPSHOTS, CONTENTS, LOCAL_SNAPSHOTS, CLAIMS].map(|resource| model.names(resource)).concat();
            assert_eq!((left, model.disks.len()), (vec![], 0));
        });
    }
}

#[test]
fn a_quota_counts_all_that_a_resize_takes() {
    for_seeds("Delete", |model| {
        model.settle();
        for size in ["9Gi", "2Gi"] {
            model.patch(CLAIMS, "data", &json!({"spec": {"resources": {"requests": {"storage": size}}}}));
            model.wander();
        }
        model.settle();
        let taken = model.list(LOCAL_VOLUMES, None)[0]["status"]["bytes"].as_u64().unwrap();
        let counted = bytes(&model.get(CLAIMS, "", "data").unwrap()["status"]["allocatedResources"]["storage"]);
        assert!(counted == taken && taken >= 2 << 30, "{counted} for {taken}");
    });
}

#[test]
fn retained_data_stays_usable_after_a_move_that_is_given_up_or_aborted_too_late() {
    for is_late in [false, true] {
        for_seeds("Retain", |model| {
            model.settle();
            model.replace(Value::Null);
            if is_late {
                model.settle();
                model.delete(LOCAL_VOLUMES, "new");
            }
            model.wander();
            model.delete(CLAIMS, "data");
            model.settle();
            let kept = handle(&model.list(PERSISTENTVOLUMES, None)[0]).unwrap().to_owned();
            assert_eq!(model.get(LOCAL_VOLUMES, "", &kept).unwrap()["spec"]["sealed"], false);
            assert_eq!(Vec::from_iter(model.disks.clone()), [kept]);
        });
    }
}

#[test]
fn a_claim_that_cannot_have_its_volume_leaves_none() {
    let elsewhere = json!([{"matchLabelExpressions": [{"key": "zone", "values": ["other"]}]}]);
    let forbid = |model: &mut Model| model.patch(CLASSES, "c", &json!({"allowedTopologies": elsewhere}));
    let delete_class = |model: &mut Model| {
        while model.disks.is_empty() {
            model.step();
        }
        model.delete(CLASSES, "c");
    };
    for change in [&forbid as &dyn Fn(&mut Model), &delete_class] {
        for_seeds("Delete", |model| {
            change(model);
            model.settle();
            assert!(model.disks.is_empty());
        });
    }
}

#[test]
fn a_cluster_gets_its_definitions_and_one_default_class() {
    let mut model = Model::new(1, "Delete");
    model.create(NAMESPACES, json!({"metadata": {"name": "kube-system"}}));
    model.settle();
    assert_eq!(model.names(DEFINITIONS).len(), 6);
    let mut defaults = model.list(CLASSES, None);
    defaults.retain(|class| component_helpers::storage::is_default_class(class));
    assert_eq!(defaults.iter().map(|class| meta::name(class)).collect::<Vec<_>>(), ["local"]);
}
