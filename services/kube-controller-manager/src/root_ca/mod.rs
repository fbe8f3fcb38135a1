//! root-ca-certificate-publisher-controller: publishes the ConfigMap `kube-root-ca.crt` in every active namespace.

use apimachinery::meta;
use client::resource::{CONFIGMAPS, NAMESPACES};
use controller::{Action, Controller, Error, WorkQueue};
use serde_json::{Value, json};
use tracing::warn;

use crate::context::Context;
use crate::handlers;
use crate::namespace::is_active;

const NAME: &str = "kube-root-ca.crt";
const DESCRIPTION: &str = "Contains a CA bundle that can be used to verify the kube-apiserver when using internal \
    endpoints such as the internal service IP or kubernetes.default.svc. No other usage is guaranteed across \
    distributions of Kubernetes clusters.";

/// Runs the controller, or idles if `--root-ca-file` is unset.
pub async fn run(context: Context) {
    if context.root_ca.is_empty() {
        warn!("no --root-ca-file: kube-root-ca.crt is not published, so no pod with a token volume can start");
        return context.shutdown.wait().await;
    }
    let namespaces = context.informers.get(NAMESPACES);
    let maps = context.informers.get(CONFIGMAPS);
    namespaces.synced().await;
    maps.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&namespaces, move |change| to.add(meta::name(change.object()).to_owned()));
    let to = queue.clone();
    handlers::on_change(&maps, move |change| {
        if meta::name(change.object()) == NAME {
            to.add(meta::namespace(change.object()).to_owned());
        }
    });
    let sync = async |namespace: String| -> Result<Action, Error> {
        if !namespaces.get("", &namespace).is_some_and(|ns| is_active(&ns)) {
            return Ok(Action::AwaitChange);
        }
        let found = maps.get(&namespace, NAME);
        let Some(desired) = plan(found.as_deref(), &namespace, &context.root_ca) else {
            return Ok(Action::AwaitChange);
        };
        let written = match found {
            None => context.client.create(CONFIGMAPS, Some(&namespace), &desired).await,
            Some(_) => context.client.update(CONFIGMAPS, Some(&namespace), NAME, &desired).await,
        };
        match written {
            Ok(_) => Ok(Action::AwaitChange),
            Err(error) if error.is_already_exists() => Ok(Action::AwaitChange),
            Err(error) => Err(error.into()),
        }
    };
    Controller::with_queue("root_ca_cert_publisher", queue).workers(2).run(sync).await;
}

/// Returns the desired ConfigMap, or `None` if `found` is up to date.
fn plan(found: Option<&Value>, namespace: &str, bundle: &str) -> Option<Value> {
    let data = json!({"ca.crt": bundle});
    let annotation = "kubernetes.io/description";
    let Some(found) = found else {
        return Some(json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": NAME, "namespace": namespace, "annotations": {annotation: DESCRIPTION}}, "data": data,
        }));
    };
    if found["data"] == data && found["metadata"]["annotations"].get(annotation).is_some() {
        return None;
    }
    let mut desired = found.clone();
    desired["data"] = data;
    desired["metadata"]["annotations"][annotation] = DESCRIPTION.into();
    Some(desired)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restores_missing_or_modified_config_map() {
        let fresh = plan(None, "n", "PEM").unwrap();
        assert_eq!(fresh["data"]["ca.crt"], "PEM");
        assert!(plan(Some(&fresh), "n", "PEM").is_none());
        let mut altered = fresh.clone();
        altered["data"]["ca.crt"] = "".into();
        assert_eq!(plan(Some(&altered), "n", "PEM").unwrap(), fresh);
    }
}
