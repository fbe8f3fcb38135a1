//! ephemeral-volume-controller: creates the PVCs of generic ephemeral volumes, owned by their pod.

use apimachinery::{meta, tree};
use client::resource::{PERSISTENTVOLUMECLAIMS, PODS};
use controller::{Action, Change, Controller, Error, WorkQueue};
use serde_json::{Value, json};

use crate::context::Context;
use crate::handlers;
use crate::pods;

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_ephemeralvolume_syncs);
    let claims = context.informers.get(PERSISTENTVOLUMECLAIMS);
    let all = context.informers.get(PODS);
    claims.synced().await;
    all.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&all, move |change| {
        if let Change::Applied { old: None, new } = &change
            && !desired_claims(new).is_empty()
        {
            to.add(meta::key(new));
        }
    });
    let to = queue.clone();
    handlers::on_change(&claims, move |change| {
        if let Change::Deleted(claim) = &change
            && let Some(pod) = meta::controller_of(claim).filter(|owner| owner["kind"] == "Pod")
        {
            to.add(format!("{}/{}", meta::namespace(claim), tree::str_at(pod, &["name"])));
        }
    });
    let sync = async |key: String| -> Result<Action, Error> {
        let (namespace, name) = meta::split_key(&key);
        let Some(pod) = all.get(namespace, name).filter(|pod| pods::is_active(pod)) else {
            return Ok(Action::AwaitChange);
        };
        for claim in desired_claims(&pod) {
            match claims.get(namespace, meta::name(&claim)) {
                Some(found) if meta::is_controlled_by(&found, &pod) => {}
                Some(_) => {
                    let message = format!(
                        "PVC {}/{} was not created for pod {key} (pod is not owner)",
                        namespace,
                        meta::name(&claim)
                    );
                    context.events.record(&pod, "Warning", "ConflictingPVC", message.clone());
                    return Err(Error::Object(message));
                }
                None => match context.client.create(PERSISTENTVOLUMECLAIMS, Some(namespace), &claim).await {
                    Ok(_) => {}
                    Err(error) if error.is_already_exists() => {}
                    Err(error) => {
                        let message = format!("ephemeral volume claim {}: {error}", meta::name(&claim));
                        context.events.record(&pod, "Warning", "FailedBinding", message);
                        return Err(error.into());
                    }
                },
            }
        }
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("ephemeral_volume", queue).workers(workers).run(sync).await;
}

/// Builds the PVCs for a pod's ephemeral volumes.
fn desired_claims(pod: &Value) -> Vec<Value> {
    let ephemeral = tree::items(pod, &["spec", "volumes"]).iter().filter(|v| v["ephemeral"].is_object());
    ephemeral
        .map(|volume| {
            let template = &volume["ephemeral"]["volumeClaimTemplate"];
            let mut metadata = tree::map_at(template, &["metadata"]).cloned().unwrap_or_default();
            metadata.insert("name".into(), format!("{}-{}", meta::name(pod), tree::str_at(volume, &["name"])).into());
            metadata.insert("namespace".into(), meta::namespace(pod).into());
            metadata.insert("ownerReferences".into(), json!([meta::controller_reference(pod)]));
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": template["spec"]})
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_are_named_after_pod_and_volume() {
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"x": 1}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": template}}, {"name": "w", "emptyDir": {}}]}});
        let claims = desired_claims(&pod);
        assert_eq!(claims.len(), 1);
        assert_eq!((meta::key(&claims[0]).as_str(), &claims[0]["spec"]), ("n/p-v", &json!({"x": 1})));
        assert!(meta::is_controlled_by(&claims[0], &pod));
    }
}
