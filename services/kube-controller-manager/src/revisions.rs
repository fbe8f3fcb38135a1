//! ControllerRevisions: the template history of StatefulSets and DaemonSets. [`History`] writes; the rest is pure.
//!
//! Names are content hashes, so a rollback reuses the old revision and gives it a new number.

use std::collections::BTreeSet;
use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::{meta, tree};
use client::{Client, DeleteParams, Patch, Resource};
use controller::{Error, Informer, ignore_not_found};
use serde_json::{Value, json};

use crate::index;
use crate::resource::CONTROLLERREVISIONS;
use crate::{hash, owners};

/// The pod label that holds the revision's hash for DaemonSets and the revision's name for StatefulSets.
pub const HASH_LABEL: &str = "controller-revision-hash";
/// The hash label of StatefulSet revisions. DaemonSet revisions use [`HASH_LABEL`].
const SET_HASH_LABEL: &str = "controller.kubernetes.io/hash";

/// Builds a revision's `data`: a strategic merge patch that restores the template.
pub fn data(owner: &Value) -> Value {
    let mut template = owner["spec"]["template"].clone();
    template["$patch"] = "replace".into();
    json!({"spec": {"template": template}})
}

/// Extracts the pod template from a revision.
pub fn template(revision: &Value) -> Value {
    let mut template = revision["data"]["spec"]["template"].clone();
    if let Some(fields) = template.as_object_mut() {
        fields.remove("$patch");
    }
    template
}

/// Returns the value of a revision's hash label.
pub fn hash_of(revision: &Value) -> &str {
    let hash = [HASH_LABEL, SET_HASH_LABEL].into_iter().find_map(|label| meta::label(revision, label));
    hash.unwrap_or_default()
}

fn number(revision: &Value) -> i64 {
    tree::int_at(revision, &["revision"]).unwrap_or(0)
}

/// Sorts by revision number, then by creation time and name.
pub fn sort(revisions: &mut [Arc<Value>]) {
    revisions.sort_by_key(|r| (number(r), meta::creation_timestamp(r).to_owned(), meta::name(r).to_owned()));
}

/// The revision that corresponds to the owner's current template.
#[derive(Debug, PartialEq)]
pub enum Choice {
    /// The latest revision already matches.
    Keep(Arc<Value>),
    /// An older revision matches and must get this number.
    Renumber(Arc<Value>, i64),
    /// No revision matches. Create one with this number.
    Create(i64),
}

/// Finds the owner's template among its revisions, which are sorted.
pub fn choose(owner: &Value, revisions: &[Arc<Value>]) -> Choice {
    let desired = data(owner);
    let next = revisions.last().map_or(0, |r| number(r)) + 1;
    match revisions.iter().rev().find(|r| r["data"] == desired) {
        Some(found) if number(found) == next - 1 => Choice::Keep(Arc::clone(found)),
        Some(found) => Choice::Renumber(Arc::clone(found), next),
        None => Choice::Create(next),
    }
}

/// Builds a ControllerRevision from the owner's template.
pub fn new(owner: &Value, number: i64, collisions: Option<i64>) -> Value {
    let data = data(owner);
    // A collision count of 0 must give the same name as an unset one, because the controller can repeat the create
    // before its cache has the revision.
    let hash = hash::label(&data.to_string(), collisions.filter(|count| *count > 0));
    let mut revision = json!({
        "apiVersion": "apps/v1", "kind": "ControllerRevision",
        "metadata": {
            "name": format!("{}-{hash}", meta::name(owner)), "namespace": meta::namespace(owner),
            "labels": owner["spec"]["template"]["metadata"]["labels"],
            "ownerReferences": [meta::controller_reference(owner)],
        },
        "data": data, "revision": number,
    });
    if let Some(annotations) = meta::annotations(owner) {
        revision["metadata"]["annotations"] = annotations.clone().into();
    }
    let label = if meta::kind(owner) == "StatefulSet" { SET_HASH_LABEL } else { HASH_LABEL };
    meta::set_label(&mut revision, label, &hash);
    revision
}

/// Returns the oldest revisions beyond the history limit. Those whose name or hash is in `live` are exempt.
pub fn surplus(owner: &Value, revisions: &[Arc<Value>], live: &BTreeSet<String>) -> Vec<Arc<Value>> {
    let limit = tree::int_at(owner, &["spec", "revisionHistoryLimit"]).unwrap_or(10);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let dead = revisions.iter().filter(|r| !live.contains(meta::name(r)) && !live.contains(hash_of(r)));
    let dead: Vec<Arc<Value>> = dead.cloned().collect();
    let surplus = dead.len().saturating_sub(limit);
    dead.into_iter().take(surplus).collect()
}

/// Reads and writes the revisions of one kind of owner.
pub struct History {
    pub client: Client,
    pub revisions: Informer,
    pub owner: Resource<'static>,
}

impl History {
    /// Returns the owner's revisions, oldest first, after adopting matching orphans.
    pub async fn of(&self, owner: &Value, selector: &LabelSelector) -> Result<Vec<Arc<Value>>, Error> {
        let candidates = index::candidates(&self.revisions, owner);
        let claim = owners::claim(owner, candidates, |r| selector.matches(meta::labels(r)));
        let mut revisions = owners::apply(&self.client, owner, self.owner, CONTROLLERREVISIONS, claim).await?;
        sort(&mut revisions);
        Ok(revisions)
    }

    /// Creates or renumbers the revision of the current template as needed. Returns it with the new collision count.
    pub async fn ensure_revision(
        &self,
        owner: &Value,
        revisions: &[Arc<Value>],
    ) -> Result<(Arc<Value>, Option<i64>), Error> {
        let mut collisions = tree::int_at(owner, &["status", "collisionCount"]);
        let number = match choose(owner, revisions) {
            Choice::Keep(revision) => return Ok((revision, collisions)),
            Choice::Renumber(revision, number) => {
                let patch = Patch::Merge(json!({"metadata": {"uid": meta::uid(&revision)}, "revision": number}));
                let namespace = Some(meta::namespace(owner));
                let name = meta::name(&revision);
                let raised = self.client.patch(CONTROLLERREVISIONS, namespace, name, None, &patch).await?;
                return Ok((Arc::new(raised), collisions));
            }
            Choice::Create(number) => number,
        };
        loop {
            let desired = new(owner, number, collisions);
            let namespace = Some(meta::namespace(owner));
            match self.client.create(CONTROLLERREVISIONS, namespace, &desired).await {
                Ok(created) => return Ok((Arc::new(created), collisions)),
                Err(error) if error.is_already_exists() => {
                    let found = self.client.get(CONTROLLERREVISIONS, namespace, meta::name(&desired)).await?;
                    if found["data"] == desired["data"] && meta::is_controlled_by(&found, owner) {
                        return Ok((Arc::new(found), collisions));
                    }
                    collisions = Some(collisions.unwrap_or(0) + 1);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Deletes unused revisions beyond `spec.revisionHistoryLimit`.
    pub async fn truncate(
        &self,
        owner: &Value,
        revisions: &[Arc<Value>],
        live: &BTreeSet<String>,
    ) -> Result<(), Error> {
        for revision in surplus(owner, revisions, live) {
            let preconditions = DeleteParams { uid: Some(meta::uid(&revision).to_owned()), ..DeleteParams::default() };
            let namespace = Some(meta::namespace(owner));
            let name = meta::name(&revision);
            ignore_not_found(self.client.delete(CONTROLLERREVISIONS, namespace, name, &preconditions).await)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(image: &str) -> Value {
        json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet",
            "metadata": {"name": "web", "namespace": "n", "uid": "u"},
            "spec": {"revisionHistoryLimit": 1,
                     "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"image": image}}},
        })
    }

    fn revision(image: &str, number: i64) -> Arc<Value> {
        Arc::new(new(&owner(image), number, None))
    }

    #[test]
    fn equal_content_reuses_revision() {
        let history = [revision("a", 1), revision("b", 2)];
        assert_eq!(choose(&owner("b"), &history), Choice::Keep(Arc::clone(&history[1])));
        assert_eq!(choose(&owner("a"), &history), Choice::Renumber(Arc::clone(&history[0]), 3));
        assert_eq!(choose(&owner("c"), &history), Choice::Create(3));
        assert_eq!(choose(&owner("a"), &[]), Choice::Create(1));
        assert_eq!(template(&history[0]), owner("a")["spec"]["template"]);
    }

    #[test]
    fn names_hash_content_and_collision_count() {
        let first = revision("a", 1);
        let other = revision("a", 7);
        assert_eq!(meta::name(&first), meta::name(&other));
        assert_eq!(meta::name(&first), meta::name(&new(&owner("a"), 1, Some(0))));
        assert_ne!(meta::name(&first), meta::name(&new(&owner("a"), 1, Some(1))));
        assert_eq!(meta::name(&first), format!("web-{}", hash_of(&first)));
    }

    #[test]
    fn truncation_keeps_live_and_newest_revisions() {
        let history: Vec<_> = ["a", "b", "c", "d"].iter().zip(1..).map(|(i, n)| revision(i, n)).collect();
        let live = BTreeSet::from([meta::name(&history[3]).to_owned(), hash_of(&history[0]).to_owned()]);
        let names: Vec<_> = surplus(&owner("d"), &history, &live).iter().map(|r| meta::name(r).to_owned()).collect();
        assert_eq!(names, [meta::name(&history[1])]);
    }
}
