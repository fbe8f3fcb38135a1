//! volumeattributesclass-protection-controller: blocks the deletion of a class while a volume or claim refers to it.

use apimachinery::meta;
use client::resource::{PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES};
use component_helpers::storage;
use controller::{Action, Change, Controller, Error, WorkQueue};
use serde_json::Value;

use crate::context::Context;
use crate::handlers;
use crate::index::{self, Key};
use crate::protection;
use crate::resource::VOLUMEATTRIBUTESCLASSES;

const FINALIZER: &str = "kubernetes.io/vac-protection";

pub async fn run(context: Context) {
    let classes = context.informers.get(VOLUMEATTRIBUTESCLASSES);
    let users = [context.informers.get(PERSISTENTVOLUMES), context.informers.get(PERSISTENTVOLUMECLAIMS)];
    for informer in std::iter::once(&classes).chain(&users) {
        informer.synced().await;
    }
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&classes, move |change| to.add(meta::name(change.object()).to_owned()));
    for informer in &users {
        let to = queue.clone();
        handlers::on_change(informer, move |change| {
            // The classes that the object used to refer to may have become unused.
            let before = match &change {
                Change::Applied { old, .. } => old.as_ref(),
                Change::Deleted(last) => Some(last),
            };
            named(before.map_or(&Value::Null, |user| user)).for_each(|class| to.add(class.to_owned()));
        });
    }
    let sync = async |name: String| -> Result<Action, Error> {
        let Some(class) = classes.get("", &name) else { return Ok(Action::AwaitChange) };
        let in_use = users.iter().any(|informer| index::count(informer, Key::AttributesClass(&name)) > 0);
        let plan = protection::plan(&class, FINALIZER, in_use);
        protection::apply(&context.client, VOLUMEATTRIBUTESCLASSES, &class, plan).await?;
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("vacprotection", queue).run(sync).await;
}

/// Iterates over the classes that a volume or claim refers to.
fn named(user: &Value) -> impl Iterator<Item = &str> {
    storage::attributes_classes(user).into_iter().filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn desired_and_current_classes_are_in_use() {
        let claim = json!({"spec": {"volumeAttributesClassName": "fast"},
            "status": {"currentVolumeAttributesClassName": "slow",
                       "modifyVolumeStatus": {"targetVolumeAttributesClassName": "fast"}}});
        assert_eq!(named(&claim).collect::<Vec<_>>(), ["fast", "slow", "fast"]);
        assert_eq!(named(&json!({"spec": {}})).count(), 0);
    }
}
