//! Decides when the record on a node's disk takes precedence over (outranks) a LocalVolume in the cluster's store.
//!
//! Restoring a snapshot of the store brings back old objects, whose specs may ask to erase a volume, to replace it, or
//! to give it to a claim. Every change of a volume's owner therefore raises the volume's *generation*, and the node
//! keeps the highest generation in the record on its disk. A spec with a lower generation is *outdated*, and the node
//! does not follow it. The generation is a fencing token, and is unrelated to `metadata.generation`.
//!
//! The doc comments of the fields are the descriptions that `kubectl explain` shows.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::status::saturating_u64;
use crate::{ClaimRef, Format, Kind, Layout, LocalVolume, Record, Spec};

/// Identifies the owner of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Ownership {
    /// The highest spec.generation that the node has applied.
    #[serde(deserialize_with = "saturating_u64")]
    pub generation: u64,
    /// The PersistentVolumeClaim that the volume belongs to, or last belonged to.
    pub claim_ref: ClaimRef,
    /// The LocalVolume that has replaced this volume, if there is one.
    #[schemars(length(max = 253))]
    pub replaced_by: Option<String>,
    /// True if the volume's reclaim policy was last known to be Retain.
    pub retained: bool,
}

impl Ownership {
    /// Returns true if `spec` comes from an older state of the cluster than `self`, the ownership on the disk.
    ///
    /// A spec with the same generation but a different owner also counts as outdated, because after a store restore the
    /// control plane can reach the same generation a second time by a different change. This rule does not apply to
    /// generation 0, because earlier releases change the claim without raising the generation.
    pub fn outranks(&self, spec: &Spec) -> bool {
        let has_same_owner = self.claim_ref.uid == spec.claim_ref.uid && self.replaced_by == spec.replaced_by;
        self.generation > spec.generation
            || (self.generation == spec.generation && self.generation > 0 && !has_same_owner)
    }
}

/// A volume or snapshot that is on a node's disk, but has no object on that node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Orphan {
    /// The name of the LocalVolume or LocalSnapshot.
    #[schemars(length(max = 253))]
    pub name: String,
    /// Whether this is a volume or a snapshot.
    pub kind: Kind,
    /// The owner according to the record on the disk.
    pub ownership: Ownership,
    /// The disk that holds the data.
    #[schemars(length(max = 64))]
    pub disk: String,
    /// The format of the data.
    pub format: Format,
    /// True if the volume is thin provisioned, so that its image file reserves no space.
    pub sparse: bool,
    /// The size in bytes.
    #[serde(deserialize_with = "saturating_u64")]
    pub bytes: u64,
    /// True if the volume was last known to have no PersistentVolumeClaim.
    pub released: bool,
    /// True if the volume was last known to have scheduled backups.
    pub scheduled_backups: bool,
}

impl Orphan {
    pub fn of(record: &Record) -> Orphan {
        Orphan {
            name: record.id.clone(),
            kind: record.kind,
            ownership: record.ownership(),
            disk: record.layout.disk.clone(),
            format: record.layout.format,
            sparse: record.layout.sparse,
            bytes: record.bytes,
            released: record.released,
            scheduled_backups: record.scheduled_backups,
        }
    }

    /// Builds the spec of a new LocalVolume or LocalSnapshot for this orphan on `node`. The spec describes the data as
    /// it is, so the node changes nothing.
    pub fn spec(&self, node: &str) -> Spec {
        let Ownership { generation, claim_ref, replaced_by, retained } = self.ownership.clone();
        Spec {
            node_name: node.to_owned(),
            layout: Layout { disk: self.disk.clone(), format: self.format, sparse: self.sparse },
            bytes: self.bytes,
            // Without this field, earlier releases would take the volume for a failed attempt, and erase it.
            persistent_volume_name: (self.kind == Kind::Volume).then(|| format!("pvc-{}", claim_ref.uid)),
            // Seal the volume, so that no pod gets the data before the volume's claim is confirmed. A volume of
            // generation 0 stays unsealed unless it has been replaced, because earlier releases let a hand-written
            // PersistentVolume use data that has no LocalVolume.
            sealed: replaced_by.is_some() || (generation > 0 && self.kind == Kind::Volume),
            scheduled_backups: self.scheduled_backups,
            released: self.released,
            recovered: true,
            generation,
            claim_ref,
            replaced_by,
            retained,
            ..Spec::default()
        }
    }

    /// Builds the spec that gives this volume to `claim`. `existing` is the volume's object, if it has one. `current`
    /// is the volume that the claim has now, if any.
    pub fn binding(
        &self,
        node: &str,
        claim: ClaimRef,
        existing: Option<&LocalVolume>,
        current: Option<&LocalVolume>,
    ) -> Spec {
        let recovered = self.spec(node);
        let generation = self.ownership.generation.max(existing.map_or(0, LocalVolume::latest_generation));
        // The claim's current volume is replaced unless it is this same volume on this same node. If the disk has moved
        // to another node, the volume replaces itself, because its PersistentVolume still names the old node.
        let replaced = current.filter(|current| current.metadata.name != self.name || current.spec.node_name != node);
        Spec {
            claim_ref: claim,
            generation: generation.saturating_add(1),
            replaces: replaced.map(|volume| volume.metadata.name.clone()),
            replaces_generation: replaced.map(LocalVolume::latest_generation),
            replaced_by: None,
            sealed: false,
            released: false,
            bind_requested: true,
            persistent_volume_name: existing
                .and_then(|volume| volume.spec.persistent_volume_name.clone())
                .or(recovered.persistent_volume_name.clone()),
            ..recovered
        }
    }
}

impl Spec {
    /// Converts the result of [`Orphan::binding`] into a JSON merge patch for the spec of an existing LocalVolume.
    pub fn as_binding_patch(&self) -> Value {
        let mut patch = json!(self);
        // Absent fields are not serialized, but a merge patch needs null to remove them.
        patch["replaces"] = json!(self.replaces);
        patch["replacesGeneration"] = json!(self.replaces_generation);
        patch["replacedBy"] = Value::Null;
        patch
    }
}

impl LocalVolume {
    /// Returns the ownership on the node's disk if that is newer than the spec.
    pub fn newer_ownership(&self) -> Option<&Ownership> {
        self.status.ownership.as_ref().filter(|ownership| ownership.outranks(&self.spec))
    }

    /// Returns the higher one of the generations in the spec and on the disk.
    pub fn latest_generation(&self) -> u64 {
        self.spec.generation.max(self.status.ownership.as_ref().map_or(0, |ownership| ownership.generation))
    }

    /// Returns true if the volume was recovered from a disk, had a claim at that time, and has none now.
    pub fn awaits_claim(&self) -> bool {
        self.spec.recovered && !self.spec.released && !self.metadata.is_terminating()
    }

    /// Describes how the cluster's objects disagree with the node's disk, and the command that resolves it.
    pub fn disagreement(&self) -> Option<String> {
        let name = &self.metadata.name;
        let claim = &self.spec.claim_ref;
        let delete = format!("`kubectl delete localvolume {name} --wait=false`");
        // A damaged record also holds up the volume's deletion.
        if let Some(problem) = self.status.problem.as_ref().filter(|problem| problem.is_damaged()) {
            return Some(format!("the volume {name} of {claim} is damaged: {}", problem.message));
        }
        if self.metadata.is_terminating() {
            return None;
        }
        // The claim has another volume by now, or none, so the remedies below would change the wrong data.
        if let Some(problem) = self.status.problem.as_ref().filter(|_| self.is_lost() && self.spec.released) {
            return Some(format!(
                "the volume {name}, which {claim} no longer uses, is lost: {}; otherwise run {delete}",
                problem.message
            ));
        }
        let bind = |claim: &ClaimRef, volume: &str| format!("`cortenctl volumes bind {claim} --volume {volume}`");
        let set_aside =
            format!("`kubectl patch localvolume {name} --type=merge -p '{{\"spec\":{{\"released\":true}}}}'`");
        let newer = self.newer_ownership();
        // The claim may have the right volume already. The warning then ends only if this volume is given up.
        let give_up = if self.awaits_claim() && newer.is_none() {
            format!("; if the PVC has the right volume, run {}", if self.is_lost() { &delete } else { &set_aside })
        } else {
            String::new()
        };
        // The name of the volume that has replaced this one, taken from the disk or else from a recovered spec.
        let replaced_by = match newer {
            Some(ownership) if ownership.claim_ref.uid == claim.uid => ownership.replaced_by.as_ref(),
            None if self.is_lost() => self.status.ownership.as_ref().and_then(|on_disk| on_disk.replaced_by.as_ref()),
            None if self.awaits_claim() => self.spec.replaced_by.as_ref(),
            _ => None,
        };
        if let Some(successor) = replaced_by {
            // The message offers both volumes, because the replacement may have been aborted just before the store was
            // restored, and the record on this disk would not show that.
            let remedy = format!("run {}, or use `--volume {name}` if you aborted that", bind(claim, successor));
            Some(format!("the volume {name} of {claim} has since been replaced; {remedy}{give_up}"))
        } else if let (Some(old), Some(problem)) = (&self.spec.replaces, &self.status.problem)
            && self.is_lost()
            && !self.spec.recovered
        {
            // The claim still has its old volume, so restoring a backup would give up data for nothing.
            let cause = format!("its new volume {name} is lost: {}", problem.message);
            let remedy = format!("to abort it and go on with the volume {old}, run {delete}");
            Some(format!("a move or restore of {claim} cannot finish, because {cause}; {remedy}"))
        } else if let Some(problem) = &self.status.problem
            && self.is_lost()
        {
            let remedy = format!("`cortenctl volumes restore {claim}`, or delete the PVC and LocalVolume {name}");
            Some(format!("the volume of {claim} is lost: {}; otherwise run {remedy}{give_up}", problem.message))
        } else if let Some(Ownership { claim_ref: owner, .. }) = newer
            && owner.uid != claim.uid
        {
            let remedy =
                format!("delete {claim} with its pods and run {}, or run {}", bind(owner, name), bind(claim, name));
            Some(format!("{claim} has the volume {name}, which has since been given to the PVC {owner}; {remedy}"))
        } else if self.awaits_claim() {
            let remedy = format!("to use it, run {}; to set it aside, run {set_aside}", bind(claim, name));
            Some(format!(
                "the volume {name} on {} holds data of {claim}, but no PVC uses it; {remedy}",
                self.spec.node_name
            ))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn a_spec_is_outdated_if_the_disk_has_seen_a_later_or_a_different_change() {
        let owner = |generation: u64, uid: &str| json!({"generation": generation, "claimRef": {"uid": uid}});
        let replaced = json!({"generation": 2, "claimRef": {"uid": "a"}, "replacedBy": "new"});
        for (on_disk, spec, is_outdated) in [
            (owner(2, "a"), owner(2, "a"), false),
            (owner(2, "a"), owner(3, "b"), false),
            (owner(2, "a"), owner(1, "a"), true),
            (owner(2, "a"), owner(2, "b"), true),
            (owner(2, "a"), replaced.clone(), true),
            (replaced, owner(2, "a"), true),
            (owner(0, "a"), owner(0, "b"), false),
        ] {
            let ownership: Ownership = from_value(on_disk.clone()).unwrap();
            assert_eq!(ownership.outranks(&from_value(spec.clone()).unwrap()), is_outdated, "{on_disk} {spec}");
        }
    }

    #[test]
    fn each_disagreement_names_its_command() {
        let claim = |name: &str| json!({"namespace": "shop", "name": name, "uid": name});
        let on_disk = |name, replaced_by: Option<&str>| json!({"ownership": {"generation": 2, "claimRef": claim(name), "replacedBy": replaced_by}});
        let lost = json!({"problem": {"reason": "Lost", "message": "gone"}});
        let moved_spec = json!({"recovered": true, "generation": 2, "replacedBy": "new"});
        let mut moved = on_disk("data", Some("new"));
        moved["problem"] = lost["problem"].clone();
        let damaged = json!({"problem": crate::Problem::damaged("/old/record.json".as_ref())});
        // The volume is named `old`, and its spec names the claim `shop/data`. Each row has the other fields of the
        // spec, the status, and the command that the message must contain (`None` if there is no disagreement).
        for (mut spec, status, expected) in [
            (json!({"generation": 2}), on_disk("data", None), None),
            (json!({"generation": 1}), on_disk("data", Some("new")), Some("volumes bind shop/data --volume new")),
            (json!({"generation": 1}), on_disk("other", None), Some("volumes bind shop/other --volume old")),
            // Only the generation differs. The controller catches up with the disk by itself, so no command is needed.
            (json!({"generation": 1}), on_disk("data", None), None),
            (json!({"recovered": true}), json!({}), Some("volumes bind shop/data --volume old")),
            (json!({"recovered": true, "released": true}), json!({}), None),
            (json!({"released": true}), lost.clone(), Some("kubectl delete localvolume old")),
            (json!({"recovered": true}), lost.clone(), Some("the right volume, run `kubectl delete localvolume old")),
            (moved_spec, moved, Some("the right volume, run `kubectl delete localvolume old")),
            (json!({"replaces": "first"}), lost.clone(), Some("volume first, run `kubectl delete localvolume old")),
            (json!({}), lost, Some("volumes restore shop/data")),
            (json!({}), damaged, Some("repair /old/record.json")),
        ] {
            spec["claimRef"] = claim("data");
            let volume: LocalVolume =
                from_value(json!({"metadata": {"name": "old"}, "spec": spec, "status": status})).unwrap();
            match (volume.disagreement(), expected) {
                (Some(found), Some(expected)) => assert!(found.contains(expected), "{found}"),
                (found, expected) => assert_eq!(found.as_deref(), expected, "{spec}"),
            }
        }
    }
}
