//! Adopts and releases objects through controller references, like upstream's ControllerRefManager.

use std::sync::Arc;

use apimachinery::meta;
use client::{Client, Patch, Resource};
use serde_json::{Value, json};

use crate::error::{Error, ignore_not_found};

/// The candidates of an owner, classified by the action that they need.
#[derive(Debug, Default)]
pub struct Claim {
    /// Owned already and still matching.
    pub owned: Vec<Arc<Value>>,
    /// Matching orphans to adopt.
    pub adopt: Vec<Arc<Value>>,
    /// Owned objects that no longer match.
    pub release: Vec<Arc<Value>>,
}

/// Classifies candidates. A terminating owner neither adopts nor releases.
pub fn claim(
    owner: &Value,
    candidates: impl IntoIterator<Item = Arc<Value>>,
    selects: impl Fn(&Value) -> bool,
) -> Claim {
    let terminating = meta::deletion_timestamp(owner).is_some();
    let mut claim = Claim::default();
    for object in candidates {
        let matches = selects(&object);
        match meta::controller_of(&object) {
            Some(controller) if controller["uid"] != owner["metadata"]["uid"] => {}
            Some(_) if matches => claim.owned.push(object),
            Some(_) if !terminating => claim.release.push(object),
            None if matches && !terminating && meta::deletion_timestamp(&object).is_none() => claim.adopt.push(object),
            _ => {}
        }
    }
    claim
}

/// Adopts and releases objects, and returns all that are owned afterwards.
pub async fn apply(
    client: &Client,
    owner: &Value,
    owner_resource: Resource<'_>,
    owned_resource: Resource<'_>,
    claim: Claim,
) -> Result<Vec<Arc<Value>>, Error> {
    let mut owned = claim.owned;
    if !claim.adopt.is_empty() {
        recheck_owner(client, owner, owner_resource).await?;
    }
    for object in claim.adopt {
        let references = json!([meta::controller_reference(owner)]);
        if let Some(object) = patch_owners(client, owned_resource, &object, references).await? {
            owned.push(Arc::new(object));
        }
    }
    for object in claim.release {
        let references = json!([{"$patch": "delete", "uid": meta::uid(owner)}]);
        patch_owners(client, owned_resource, &object, references).await?;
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
    object: &Value,
    references: Value,
) -> Result<Option<Value>, Error> {
    // The UID precondition guards against a recreated object.
    let patch = Patch::Strategic(json!({"metadata": {"uid": meta::uid(object), "ownerReferences": references}}));
    let response = client.patch(resource, Some(meta::namespace(object)), meta::name(object), None, &patch).await;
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
