//! Adopts and releases objects through controller references, like upstream's ControllerRefManager.

use std::sync::Arc;

use apimachinery::meta;
use client::{Client, Patch, Resource};
use controller::{Error, ignore_not_found};
use serde_json::{Value, json};

use crate::object::Object;

/// The candidates of an owner, classified by the action that they need.
#[derive(Debug)]
pub struct Claim<T> {
    /// Owned already and still matching.
    pub owned: Vec<Arc<T>>,
    /// Matching orphans to adopt.
    pub adopt: Vec<Arc<T>>,
    /// Owned objects that no longer match.
    pub release: Vec<Arc<T>>,
}

/// Classifies candidates. A terminating owner neither adopts nor releases.
pub fn claim<T: Object>(
    owner: &Value,
    candidates: impl IntoIterator<Item = Arc<T>>,
    selects: impl Fn(&T) -> bool,
) -> Claim<T> {
    let terminating = meta::deletion_timestamp(owner).is_some();
    let mut claim = Claim { owned: Vec::new(), adopt: Vec::new(), release: Vec::new() };
    for object in candidates {
        let matches = selects(&object);
        match object.controller() {
            Some(controller) if controller != meta::uid(owner) => {}
            Some(_) if matches => claim.owned.push(object),
            Some(_) if !terminating => claim.release.push(object),
            None if matches && !terminating && !object.is_terminating() => claim.adopt.push(object),
            _ => {}
        }
    }
    claim
}

/// Adopts and releases objects, and returns all that are owned afterwards.
pub async fn apply<T: Object>(
    client: &Client,
    owner: &Value,
    owner_resource: Resource<'_>,
    owned_resource: Resource<'_>,
    claim: Claim<T>,
) -> Result<Vec<Arc<T>>, Error> {
    let mut owned = claim.owned;
    if !claim.adopt.is_empty() {
        recheck_owner(client, owner, owner_resource).await?;
    }
    for object in claim.adopt {
        let references = json!([meta::controller_reference(owner)]);
        if let Some(object) = patch_owners(client, owned_resource, &*object, references).await? {
            owned.push(Arc::new(T::from_tree(object)));
        }
    }
    for object in claim.release {
        let references = json!([{"$patch": "delete", "uid": meta::uid(owner)}]);
        patch_owners(client, owned_resource, &*object, references).await?;
    }
    Ok(owned)
}

/// Rereads the owner before adoption. If the cache is stale, the garbage collector would delete the adopted objects.
async fn recheck_owner(client: &Client, owner: &Value, resource: Resource<'_>) -> Result<(), Error> {
    let live = client.get(resource, Some(meta::namespace(owner)), meta::name(owner)).await?;
    if meta::uid(&live) != meta::uid(owner) || meta::deletion_timestamp(&live).is_some() {
        return Err(Error::Object(format!("{} {} is being replaced or deleted", resource.kind, meta::key(owner))));
    }
    Ok(())
}

async fn patch_owners(
    client: &Client,
    resource: Resource<'_>,
    object: &impl Object,
    references: Value,
) -> Result<Option<Value>, Error> {
    // The UID precondition guards against a recreated object.
    let patch = Patch::Strategic(json!({"metadata": {"uid": object.uid(), "ownerReferences": references}}));
    let response = client.patch(resource, Some(object.namespace()), object.name(), None, &patch).await;
    Ok(ignore_not_found(response)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, owner: Option<&str>, app: &str, terminating: bool) -> Arc<Value> {
        let mut pod = json!({"metadata": {"name": name, "namespace": "n", "uid": name, "labels": {"app": app}}});
        if let Some(uid) = owner {
            pod["metadata"]["ownerReferences"] = json!([{"uid": uid, "controller": true}]);
        }
        if terminating {
            pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        }
        Arc::new(pod)
    }

    #[test]
    fn adopts_matching_and_releases_others() {
        let owner = json!({"metadata": {"name": "o", "uid": "me"}});
        let pods = || {
            [
                pod("kept", Some("me"), "web", false),
                pod("changed", Some("me"), "other", false),
                pod("orphan", None, "web", false),
                pod("ending-orphan", None, "web", true),
                pod("stranger", None, "other", false),
                pod("foreign", Some("you"), "web", false),
            ]
        };
        let web = |pod: &Value| pod["metadata"]["labels"]["app"] == "web";
        let names = |pods: &[Arc<Value>]| pods.iter().map(|p| meta::name(p).to_owned()).collect::<Vec<_>>();

        let got = claim(&owner, pods(), web);
        assert_eq!(names(&got.owned), ["kept"]);
        assert_eq!(names(&got.adopt), ["orphan"]);
        assert_eq!(names(&got.release), ["changed"]);

        let terminating = json!({"metadata": {"name": "o", "uid": "me", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let got = claim(&terminating, pods(), web);
        assert_eq!(names(&got.owned), ["kept"]);
        assert!(got.adopt.is_empty() && got.release.is_empty());
    }
}
