//! serviceaccount-token-controller: populates service account token Secrets and deletes them with their account.
//!
//! Tokens come from the TokenRequest API, bound to the Secret and with the maximum lifetime. Like upstream's, they
//! become invalid when the Secret is deleted, but this process does not need the signing key.

mod plan;

use std::sync::Arc;

use apimachinery::{meta, tree};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::resource::{SECRETS, SERVICEACCOUNTS};
use client::{Client, DeleteParams};
use controller::{Action, Change, Controller, Error, Informer, WorkQueue, ignore_not_found};
use serde_json::json;

use self::plan::Step;
use crate::context::Context;
use crate::handlers;
use crate::index::{self, Key};

/// Maximum lifetime of a TokenRequest in seconds, about 136 years.
const LIFETIME: i64 = 1 << 32;

struct Reconciler {
    client: Client,
    secrets: Informer,
    accounts: Informer,
    root_ca: Arc<str>,
}

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_serviceaccount_token_syncs);
    let reconciler = Arc::new(Reconciler {
        secrets: context.informers.get(SECRETS),
        accounts: context.informers.get(SERVICEACCOUNTS),
        client: context.client,
        root_ca: context.root_ca,
    });
    reconciler.secrets.synced().await;
    reconciler.accounts.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&reconciler.secrets, move |change| {
        if plan::is_token(change.object()) {
            to.add(meta::key(change.object()));
        }
    });
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.accounts, move |change| {
        // Only the creation or deletion of an account affects its tokens.
        if matches!(&change, Change::Applied { old: Some(_), .. }) {
            return;
        }
        let account = change.object();
        let tokens = index::find(&this.secrets, Key::TokenOf(meta::namespace(account), meta::name(account)));
        tokens.for_each(|secret| to.add(meta::key(&secret)));
    });
    Controller::with_queue("serviceaccount_tokens_service", queue)
        .workers(workers)
        .run(|key| sync(&reconciler, key))
        .await;
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    let (namespace, name) = meta::split_key(&key);
    let Some(known) = reconciler.secrets.get(namespace, name).filter(|secret| plan::is_token(secret)) else {
        return Ok(Action::AwaitChange);
    };
    let account = reconciler.accounts.get(namespace, plan::account_of(&known));
    if plan::plan(&known, account.as_deref(), &reconciler.root_ca) == Step::Nothing {
        return Ok(Action::AwaitChange);
    }
    // The caches can be stale, so reread both objects before writing.
    let Some(mut secret) = ignore_not_found(reconciler.client.get(SECRETS, Some(namespace), name).await)? else {
        return Ok(Action::AwaitChange);
    };
    let owner = plan::account_of(&secret).to_owned();
    let account = ignore_not_found(reconciler.client.get(SERVICEACCOUNTS, Some(namespace), &owner).await)?;
    match plan::plan(&secret, account.as_ref(), &reconciler.root_ca) {
        Step::Nothing => {}
        Step::Delete => {
            let params = DeleteParams {
                uid: Some(meta::uid(&secret).to_owned()),
                resource_version: Some(meta::resource_version(&secret).to_owned()),
                ..DeleteParams::default()
            };
            ignore_not_found(reconciler.client.delete(SECRETS, Some(namespace), name, &params).await)?;
        }
        Step::Fill { entries, token } => {
            for (entry, value) in entries {
                secret["data"][entry] = value.into();
            }
            if token {
                let text = reconciler.token(namespace, &owner, meta::uid(&secret), name).await?;
                secret["data"]["token"] = STANDARD.encode(text).into();
            }
            let uid = account.as_ref().map(|account| meta::uid(account).to_owned()).unwrap_or_default();
            meta::set_annotation(&mut secret, plan::UID, &uid);
            ignore_not_found(reconciler.client.update(SECRETS, Some(namespace), name, &secret).await)?;
        }
    }
    Ok(Action::AwaitChange)
}

impl Reconciler {
    async fn token(&self, namespace: &str, account: &str, uid: &str, secret: &str) -> Result<String, Error> {
        let bound = json!({"apiVersion": "v1", "kind": "Secret", "name": secret, "uid": uid});
        let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
                             "spec": {"expirationSeconds": LIFETIME, "boundObjectRef": bound}});
        let response = self.client.create_sub(SERVICEACCOUNTS, Some(namespace), account, "token", &request).await?;
        let text = tree::str_at(&response, &["status", "token"]);
        if text.is_empty() {
            return Err(Error::Object(format!("TokenRequest returned no token for {namespace}/{account}")));
        }
        Ok(text.to_owned())
    }
}
