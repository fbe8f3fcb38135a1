//! bootstrap-signer-controller: signs `kube-public/cluster-info` with each bootstrap token, so that a joining node can
//! verify the CA in it.

mod jws;

use std::collections::BTreeMap;

use apimachinery::{meta, tree};
use client::Patch;
use client::resource::{CONFIGMAPS, SECRETS};
use controller::{Action, Controller, Error, WorkQueue};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::clock;
use crate::context::Context;
use crate::handlers;
use crate::index::{self, Key};
use crate::token_cleaner::{self, entry, expiry, is_token};

const NAMESPACE: &str = "kube-public";
const NAME: &str = "cluster-info";
const SIGNATURE: &str = "jws-kubeconfig-";

pub async fn run(context: Context) {
    let maps = context.informers.get(CONFIGMAPS);
    let secrets = context.informers.get(SECRETS);
    maps.synced().await;
    secrets.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&maps, move |change| {
        if meta::name(change.object()) == NAME && meta::namespace(change.object()) == NAMESPACE {
            to.add(NAME.to_owned());
        }
    });
    let to = queue.clone();
    handlers::on_change(&secrets, move |change| {
        if is_token(change.object()) {
            to.add(NAME.to_owned());
        }
    });
    let sync = async |_: String| -> Result<Action, Error> {
        let Some(info) = maps.get(NAMESPACE, NAME) else { return Ok(Action::AwaitChange) };
        let now = Timestamp::now();
        let tokens = index::find(&secrets, Key::BootstrapToken(token_cleaner::NAMESPACE));
        let tokens: BTreeMap<String, String> = tokens.filter_map(|secret| signing_token(&secret, now)).collect();
        let Some(changes) = plan(&info, &tokens) else { return Ok(Action::AwaitChange) };
        let metadata = json!({"uid": meta::uid(&info), "resourceVersion": meta::resource_version(&info)});
        let patch = Patch::Merge(json!({"metadata": metadata, "data": changes}));
        context.client.patch(CONFIGMAPS, Some(NAMESPACE), NAME, None, &patch).await?;
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("bootstrap_signer_queue", queue).run(sync).await;
}

/// Returns the ID and secret of an unexpired bootstrap token that is enabled for signing.
fn signing_token(secret: &Value, now: Timestamp) -> Option<(String, String)> {
    let may = is_token(secret) && entry(secret, "usage-bootstrap-signing").as_deref() == Some("true");
    let expired = expiry(secret).is_some_and(|expiry| clock::until(now, expiry).is_zero());
    if !may || expired {
        return None;
    }
    let id = entry(secret, "token-id").filter(|id| meta::name(secret) == format!("bootstrap-token-{id}"))?;
    Some((id, entry(secret, "token-secret")?))
}

/// Returns a merge patch for the ConfigMap's data, or `None` if the signatures are current.
fn plan(info: &Value, tokens: &BTreeMap<String, String>) -> Option<Map<String, Value>> {
    let content = info["data"]["kubeconfig"].as_str()?;
    let data = tree::map_at(info, &["data"])?;
    let desired: BTreeMap<String, String> = tokens
        .iter()
        .map(|(id, secret)| (format!("{SIGNATURE}{id}"), jws::detached(content, id, &format!("{id}.{secret}"))))
        .collect();
    let stale = data.keys().filter(|key| key.starts_with(SIGNATURE) && !desired.contains_key(*key));
    let mut changes: Map<String, Value> = stale.map(|key| (key.clone(), Value::Null)).collect();
    for (key, signature) in desired {
        if data.get(&key).and_then(Value::as_str) != Some(&signature) {
            changes.insert(key, signature.into());
        }
    }
    (!changes.is_empty()).then_some(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_track_tokens() {
        let mut info = json!({"data": {"kubeconfig": "x", "jws-kubeconfig-old": "y"}});
        let tokens = BTreeMap::from([("abcdef".to_owned(), "0123456789abcdef".to_owned())]);
        let changes = plan(&info, &tokens).unwrap();
        assert_eq!(changes["jws-kubeconfig-old"], Value::Null);
        assert!(changes["jws-kubeconfig-abcdef"].as_str().unwrap().contains(".."));
        info["data"] = json!({"kubeconfig": "x", "jws-kubeconfig-abcdef": changes["jws-kubeconfig-abcdef"]});
        assert_eq!(plan(&info, &tokens), None, "settled");
        assert_eq!(plan(&json!({"data": {}}), &tokens), None);
    }
}
