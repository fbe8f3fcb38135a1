//! clusterTrustBundle projections (KEP-3257): the deduplicated certificates of one bundle, or of a signer's bundles
//! that match a selector.
//!
//! [`select`] is pure. The informer runs only while a pod needs it.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::selector::LabelSelector;
use client::resource::Resource;
use client::{Client, ListParams};
use controller::{Informer, InformerParams};
use daemon::task;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::mpsc;

use super::error::TrustBundleError;
use crate::pod::{Pod, TrustProjection};

const BUNDLES: Resource<'static> =
    Resource::new("certificates.k8s.io", "v1", "clustertrustbundles", "ClusterTrustBundle", false);
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// A cache of ClusterTrustBundles and the pods that project them.
#[derive(Debug)]
pub struct TrustBundles {
    client: Client,
    informer: Mutex<Option<Informer>>,
    users: Arc<Mutex<BTreeSet<String>>>,
    wake: mpsc::UnboundedSender<String>,
}

fn projects_bundles(pod: &Pod) -> bool {
    let sources = pod.spec.volumes.iter().filter_map(|v| v.projected.as_ref()).flat_map(|p| &p.sources);
    sources.into_iter().any(|s| s.cluster_trust_bundle.is_some())
}

impl TrustBundles {
    /// Creates an idle cache. `wake` receives the UIDs of pods whose bundles may have changed.
    pub fn new(client: Client, wake: mpsc::UnboundedSender<String>) -> Self {
        TrustBundles { client, informer: Mutex::default(), users: Arc::default(), wake }
    }

    /// Waits for the cache to sync if the pod projects any bundle.
    pub async fn ready(&self, pod: &Pod) -> Result<(), TrustBundleError> {
        if !projects_bundles(pod) {
            return Ok(());
        }
        self.users.lock().insert(pod.metadata.uid.clone());
        let known = self.informer.lock().clone();
        let informer = match known {
            Some(informer) => informer,
            None => self.start().await?,
        };
        let first = tokio::time::timeout(CACHE_SYNC_TIMEOUT, informer.synced()).await;
        first.map_err(|_| TrustBundleError::NotSynced)
    }

    /// Starts the informer after checking that the API is served, to fail clearly instead of retrying forever.
    async fn start(&self) -> Result<Informer, TrustBundleError> {
        let probe = ListParams { limit: 1, ..ListParams::default() };
        match self.client.list(BUNDLES, None, &probe).await {
            Err(error) if error.is_not_found() => {
                return Err(TrustBundleError::NotServed);
            }
            Err(error) => return Err(TrustBundleError::List(error)),
            Ok(_) => {}
        }
        let mut kept = self.informer.lock();
        if let Some(other) = kept.as_ref() {
            return Ok(other.clone());
        }
        let informer = Informer::start(self.client.clone(), BUNDLES, InformerParams::default());
        let mut changes = informer.subscribe();
        let users = Arc::clone(&self.users);
        let wake = self.wake.clone();
        tokio::spawn(task::finite("trust bundle events", async move {
            while changes.recv().await.is_some() {
                for uid in users.lock().iter() {
                    let _ = wake.send(uid.clone());
                }
            }
        }));
        Ok(kept.insert(informer).clone())
    }

    /// Returns the PEM content for a projection.
    pub fn anchors(&self, projection: &TrustProjection) -> Result<Vec<u8>, TrustBundleError> {
        let bundles = self.informer.lock().as_ref().map(Informer::list).unwrap_or_default();
        select(&bundles, projection)
    }

    pub fn forget(&self, uid: &str) {
        let mut users = self.users.lock();
        if users.remove(uid) && users.is_empty() {
            self.informer.lock().take();
        }
    }
}

/// Concatenates the certificates of the matching bundles, ordered by bundle name.
fn select(bundles: &[Arc<Value>], projection: &TrustProjection) -> Result<Vec<u8>, TrustBundleError> {
    let name_of = |bundle: &Value| bundle["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    let mut chosen: Vec<&Arc<Value>> = match (&projection.name, &projection.signer_name) {
        (Some(name), None) => bundles.iter().filter(|b| name_of(b) == *name).collect(),
        (None, Some(signer)) => {
            let selector = LabelSelector::from_object(projection.label_selector.as_ref().unwrap_or(&Value::Null));
            let selector = selector.map_err(TrustBundleError::InvalidSelector)?;
            let matches = |b: &&Arc<Value>| {
                b["spec"]["signerName"] == signer.as_str() && selector.matches(b["metadata"]["labels"].as_object())
            };
            bundles.iter().filter(matches).collect()
        }
        _ => return Err(TrustBundleError::AmbiguousSource),
    };
    if chosen.is_empty() && !projection.optional {
        return Err(match &projection.name {
            Some(name) => TrustBundleError::NotFound { name: name.to_owned() },
            None => TrustBundleError::NoMatch,
        });
    }
    chosen.sort_by_key(|b| name_of(b));
    let mut seen = HashSet::new();
    let blocks = chosen.iter().flat_map(|b| pki::pem_blocks(b["spec"]["trustBundle"].as_str().unwrap_or_default()));
    let distinct = blocks.map(|block| pki::certificate_pem(block.contents())).filter(|pem| seen.insert(pem.clone()));
    Ok(distinct.collect::<String>().into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pki::certificate_pem as pem;
    use serde_json::json;

    fn bundle(name: &str, signer: &str, tier: &str, certificates: &[&[u8]]) -> Arc<Value> {
        let text: String = certificates.iter().map(|c| format!("comment\n{}", pem(c))).collect();
        let labels = json!({"tier": tier});
        Arc::new(
            json!({"metadata": {"name": name, "labels": labels}, "spec": {"signerName": signer, "trustBundle": text}}),
        )
    }

    #[test]
    fn projections_choose_bundles_by_name_or_by_signer_and_labels() {
        let a = vec![1u8; 60];
        let b = vec![2u8; 3];
        let c = vec![3u8; 3];
        let bundles = [
            bundle("z", "e.com/s", "gold", &[&b, &a]),
            bundle("y", "e.com/s", "gold", &[&a, &c]),
            bundle("x", "e.com/s", "tin", &[&c]),
            bundle("plain", "", "gold", &[&b]),
        ];
        let file = |projection: Value| -> Result<Vec<u8>, TrustBundleError> {
            select(&bundles, &serde_json::from_value(projection).unwrap())
        };
        let holds = |certificates: &[&[u8]]| certificates.iter().map(|c| pem(c)).collect::<String>().into_bytes();
        assert_eq!(file(json!({"name": "plain", "path": "p"})).unwrap(), holds(&[&b]));
        let gold = json!({"signerName": "e.com/s", "labelSelector": {"matchLabels": {"tier": "gold"}}, "path": "p"});
        assert_eq!(file(gold).unwrap(), holds(&[&a, &c, &b]), "each once, bundles in order of their names");
        assert_eq!(file(json!({"signerName": "e.com/s", "labelSelector": {}})).unwrap(), holds(&[&c, &a, &b]));
        // An absent selector matches nothing.
        assert!(file(json!({"signerName": "e.com/s"})).unwrap_err().to_string().contains("matched zero"));
        assert_eq!(file(json!({"signerName": "e.com/s", "optional": true})).unwrap(), b"");
        assert!(file(json!({"name": "none"})).unwrap_err().to_string().contains("\"none\" not found"));
        assert_eq!(file(json!({"name": "none", "optional": true})).unwrap(), b"");
        assert!(file(json!({})).unwrap_err().to_string().contains("exactly one of name and signerName"));
    }
}
