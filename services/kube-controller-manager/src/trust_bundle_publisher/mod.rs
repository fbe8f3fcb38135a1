//! kube-apiserver-serving-clustertrustbundle-publisher-controller: publishes `--root-ca-file` as a ClusterTrustBundle.

use std::sync::Arc;

use apimachinery::meta;
use client::DeleteParams;
use controller::{Action, Controller, Error, WorkQueue, ignore_not_found};
use serde_json::{Value, json};
use tracing::info;

use crate::context::Context;
use crate::handlers;
use crate::index::{self, Key};
use crate::resource::CLUSTERTRUSTBUNDLES;

/// Runs the controller, or idles if `--root-ca-file` is unset.
pub async fn run(context: Context) {
    if context.root_ca.is_empty() {
        info!("no --root-ca-file: no ClusterTrustBundle is published for the API server");
        return context.shutdown.wait().await;
    }
    publish(&context, "ca-cert-publisher-clustertrustbundle", "kubernetes.io/kube-apiserver-serving", &context.root_ca)
        .await;
}

/// Keeps the PEM `anchors` as the only bundle of the signer.
pub async fn publish(context: &Context, queue_name: &'static str, signer: &'static str, anchors: &str) {
    let bundles = context.informers.get(CLUSTERTRUSTBUNDLES);
    bundles.synced().await;
    let queue = WorkQueue::new();
    queue.add(signer);
    let to = queue.clone();
    handlers::on_change(&bundles, move |change| {
        if change.object()["spec"]["signerName"] == signer {
            to.add(signer);
        }
    });
    let desired = bundle(signer, anchors);
    let name = meta::name(&desired);
    let sync = async |_: &'static str| -> Result<Action, Error> {
        match bundles.get("", name) {
            None => drop(context.client.create(CLUSTERTRUSTBUNDLES, None, &desired).await?),
            Some(found) if found["spec"] != desired["spec"] => {
                let mut restored = Arc::unwrap_or_clone(found);
                restored["spec"] = desired["spec"].clone();
                context.client.update(CLUSTERTRUSTBUNDLES, None, name, &restored).await?;
            }
            Some(_) => {}
        }
        // Only now, so that a pod which selects by signer always finds one.
        for old in index::find(&bundles, Key::Signer(signer)).filter(|old| meta::name(old) != name) {
            let deleted =
                context.client.delete(CLUSTERTRUSTBUNDLES, None, meta::name(&old), &DeleteParams::default()).await;
            ignore_not_found(deleted)?;
        }
        Ok(Action::AwaitChange)
    };
    Controller::with_queue(queue_name, queue).run(sync).await;
}

/// The name ends in the first 12 bytes of the hash of the anchors.
fn bundle(signer: &str, anchors: &str) -> Value {
    let name = format!("{}:{:.24}", signer.replace('/', ":"), pki::fingerprint(anchors.as_bytes()));
    json!({
        "apiVersion": CLUSTERTRUSTBUNDLES.api_version(), "kind": CLUSTERTRUSTBUNDLES.kind,
        "metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": anchors},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bundle_is_named_after_its_signer_and_content() {
        assert_eq!(meta::name(&bundle("example.com/s", "abc")), "example.com:s:ba7816bf8f01cfea414140de");
    }
}
