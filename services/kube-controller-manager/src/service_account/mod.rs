//! serviceaccount-controller: creates the `default` ServiceAccount in every active namespace.

use apimachinery::meta;
use client::resource::{NAMESPACES, SERVICEACCOUNTS};
use controller::{Action, Change, Controller, Error, WorkQueue};
use serde_json::json;

use crate::context::Context;
use crate::handlers;
use crate::namespace::is_active;

const NAME: &str = "default";

pub async fn run(context: Context) {
    let namespaces = context.informers.get(NAMESPACES);
    let accounts = context.informers.get(SERVICEACCOUNTS);
    namespaces.synced().await;
    accounts.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&namespaces, move |change| to.add(meta::name(change.object()).to_owned()));
    let to = queue.clone();
    handlers::on_change(&accounts, move |change| {
        if let Change::Deleted(account) = &change
            && meta::name(account) == NAME
        {
            to.add(meta::namespace(account).to_owned());
        }
    });
    let sync = async |namespace: String| -> Result<Action, Error> {
        let is_needed = namespaces.get("", &namespace).is_some_and(|ns| is_active(&ns));
        if !is_needed || accounts.get(&namespace, NAME).is_some() {
            return Ok(Action::AwaitChange);
        }
        let account =
            json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": NAME, "namespace": namespace}});
        match context.client.create(SERVICEACCOUNTS, Some(&namespace), &account).await {
            Ok(_) => Ok(Action::AwaitChange),
            Err(error) if error.is_already_exists() => Ok(Action::AwaitChange),
            Err(error) => Err(error.into()),
        }
    };
    Controller::with_queue("serviceaccount", queue).workers(2).run(sync).await;
}
