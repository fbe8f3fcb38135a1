//! legacy-serviceaccount-token-cleaner-controller (KEP-2799): cleans up the token Secrets that Kubernetes generated
//! before 1.24. A token unused for the clean-up period (a year by default) is invalidated, and deleted after another
//! such period.
//!
//! The API server records when tracking began and when each token was last used. See [`plan`] for the names.

mod plan;

use std::sync::Arc;

use apimachinery::meta;
use client::resource::{CONFIGMAPS, PODS, SECRETS, SERVICEACCOUNTS};
use client::{Client, DeleteParams, ListParams, Patch};
use controller::{Action, Controller, Error, Informer, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use serde_json::json;

use self::plan::Step;
use crate::clock;
use crate::context::Context;
use crate::handlers;
use crate::index::{self, Key};
use crate::trim::LEGACY_TOKEN_TRACKING;

struct Reconciler {
    client: Client,
    secrets: Informer,
    accounts: Informer,
    config_maps: Informer,
    /// The clean-up period, in seconds.
    period: i64,
}

pub async fn run(context: Context) {
    let reconciler = Arc::new(Reconciler {
        secrets: context.informers.get(SECRETS),
        accounts: context.informers.get(SERVICEACCOUNTS),
        config_maps: context.informers.get(CONFIGMAPS),
        client: context.client,
        period: context.legacy_token_period,
    });
    for informer in [&reconciler.secrets, &reconciler.accounts, &reconciler.config_maps] {
        informer.synced().await;
    }
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&reconciler.secrets, move |change| {
        if plan::is_token(change.object()) {
            to.add(meta::key(change.object()));
        }
    });
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.config_maps, move |change| {
        if meta::name(change.object()) == LEGACY_TOKEN_TRACKING && meta::namespace(change.object()) == plan::NAMESPACE {
            index::find(&this.secrets, Key::AccountToken).for_each(|secret| to.add(meta::key(&secret)));
        }
    });
    Controller::with_queue("legacy-service-account-token-cleaner", queue).run(|key| sync(&reconciler, key)).await;
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    let (namespace, name) = meta::split_key(&key);
    let Some(tracking) = reconciler.config_maps.get(plan::NAMESPACE, LEGACY_TOKEN_TRACKING) else {
        return Ok(Action::AwaitChange);
    };
    let Some(secret) = reconciler.secrets.get(namespace, name).filter(|s| plan::is_token(s)) else {
        return Ok(Action::AwaitChange);
    };
    let account = reconciler.accounts.get(namespace, plan::account_of(&secret));
    let now = Timestamp::now();
    match plan::plan(&secret, account.as_deref(), &tracking, reconciler.period, now) {
        Step::Nothing => return Ok(Action::AwaitChange),
        Step::WaitUntil(then) => return Ok(Action::Requeue(clock::until(now, then))),
        Step::Invalidate | Step::Delete if reconciler.is_mounted(namespace, name).await? => {
            // This controller does not watch pods, so check again tomorrow.
            return Ok(Action::Requeue(clock::until(now, clock::plus(now, plan::DAY))));
        }
        Step::Invalidate => {
            let labels = json!({(plan::INVALID_SINCE): plan::date(now)});
            let patch = json!({"metadata": {"uid": meta::uid(&secret), "resourceVersion": meta::resource_version(&secret), "labels": labels}});
            ignore_not_found(
                reconciler.client.patch(SECRETS, Some(namespace), name, None, &Patch::Merge(patch)).await,
            )?;
        }
        Step::Delete => {
            let preconditions = DeleteParams {
                uid: Some(meta::uid(&secret).to_owned()),
                // Fail if the token was used in the meantime.
                resource_version: Some(meta::resource_version(&secret).to_owned()),
                ..DeleteParams::default()
            };
            ignore_not_found(reconciler.client.delete(SECRETS, Some(namespace), name, &preconditions).await)?;
        }
    }
    Ok(Action::AwaitChange)
}

impl Reconciler {
    /// Tells whether a pod mounts the Secret. Lists from the server, because cached pods lack Secret volumes.
    async fn is_mounted(&self, namespace: &str, name: &str) -> Result<bool, Error> {
        let pods = self.client.list(PODS, Some(namespace), &ListParams::default()).await?;
        Ok(pods.items.iter().any(|pod| plan::mounts(pod, name)))
    }
}
