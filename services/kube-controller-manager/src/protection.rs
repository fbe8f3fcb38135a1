//! Protection finalizers, which block the deletion of objects that are in use. [`plan`] is pure and [`apply`] writes.

use apimachinery::meta;
use client::{Client, Resource};
use controller::{Error, ignore_not_found};
use serde_json::Value;

/// Returns the new finalizers, or `None` if they are unchanged. The finalizer is added to live objects and removed from
/// terminating ones that are no longer in use.
pub fn plan(object: &Value, finalizer: &str, in_use: bool) -> Option<Vec<String>> {
    let now: Vec<String> = meta::finalizers(object).into_iter().map(str::to_owned).collect();
    let has = now.iter().any(|f| f == finalizer);
    match (meta::deletion_timestamp(object).is_some(), has) {
        (false, false) => Some(now.into_iter().chain([finalizer.to_owned()]).collect()),
        (true, true) if !in_use => Some(now.into_iter().filter(|f| f != finalizer).collect()),
        _ => None,
    }
}

/// Writes the result of [`plan`], if there is one.
pub async fn apply(
    client: &Client,
    resource: Resource<'_>,
    object: &Value,
    plan: Option<Vec<String>>,
) -> Result<(), Error> {
    let Some(finalizers) = plan else { return Ok(()) };
    // Upstream's RBAC roles allow these controllers to update but not to patch.
    let mut new = object.clone();
    new["metadata"]["finalizers"] = finalizers.into();
    ignore_not_found(client.update(resource, Some(meta::namespace(object)), meta::name(object), &new).await)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn finalizer_is_added_early_and_removed_last() {
        let object = |finalizers: &[&str], going: bool| {
            let mut object = json!({"metadata": {"finalizers": finalizers}});
            if going {
                object["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
            }
            object
        };
        let some = |list: &[&str]| Some(list.iter().map(|f| (*f).to_owned()).collect::<Vec<_>>());
        let cases = [
            (object(&["x"], false), false, some(&["x", "ours"])),
            (object(&["ours"], false), false, None),
            (object(&["x", "ours"], true), false, some(&["x"])),
            (object(&["ours"], true), true, None),
            (object(&["x"], true), true, None),
        ];
        for (object, in_use, expected) in cases {
            assert_eq!(plan(&object, "ours", in_use), expected, "{object}");
        }
    }
}
