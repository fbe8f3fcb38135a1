//! clusterrole-aggregation-controller: an aggregated ClusterRole has the rules of all roles that its selectors match.

use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::{meta, tree};
use client::Patch;
use client::resource::CLUSTERROLES;
use controller::{Action, Controller, Error, WorkQueue, ignore_not_found};
use serde_json::{Value, json};

use crate::context::Context;
use crate::handlers;
use crate::index::{self, Key};

pub async fn run(context: Context) {
    let roles = context.informers.get(CLUSTERROLES);
    roles.synced().await;
    let queue = WorkQueue::new();
    let all = roles.clone();
    let to = queue.clone();
    handlers::on_change(&roles, move |_| {
        // Any role can contribute to any aggregated role, and there are few of those.
        index::find(&all, Key::Aggregated).for_each(|role| to.add(meta::name(&role).to_owned()));
    });
    let sync = async |name: String| -> Result<Action, Error> {
        let Some(role) = roles.get("", &name) else { return Ok(Action::AwaitChange) };
        let selectors = tree::items(&role, &["aggregationRule", "clusterRoleSelectors"]).iter();
        let selectors = selectors.filter_map(|selector| LabelSelector::from_object(selector).ok());
        let parts = selectors.flat_map(|selector| index::selected(&roles, "", &selector)).collect();
        let Some(rules) = plan(&role, parts)? else { return Ok(Action::AwaitChange) };
        let metadata = json!({"uid": meta::uid(&role), "resourceVersion": meta::resource_version(&role)});
        let patch = Patch::Merge(json!({"metadata": metadata, "rules": rules}));
        ignore_not_found(context.client.patch(CLUSTERROLES, None, &name, None, &patch).await)?;
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("ClusterRoleAggregator", queue).workers(2).run(sync).await;
}

fn is_aggregated(role: &Value) -> bool {
    role["aggregationRule"].is_object()
}

/// Returns the deduplicated rules of the matching roles in name order, or `None` if they are unchanged.
fn plan(role: &Value, mut all: Vec<Arc<Value>>) -> Result<Option<Vec<Value>>, Error> {
    if !is_aggregated(role) || meta::deletion_timestamp(role).is_some() {
        return Ok(None);
    }
    all.sort_by(|a, b| meta::name(a).cmp(meta::name(b)));
    all.dedup_by(|a, b| meta::name(a) == meta::name(b));
    let mut rules: Vec<Value> = Vec::new();
    for selector in tree::items(role, &["aggregationRule", "clusterRoleSelectors"]) {
        let selector = LabelSelector::from_object(selector)
            .map_err(|e| Error::Object(format!("ClusterRole {}: aggregationRule: {e}", meta::name(role))))?;
        for part in
            all.iter().filter(|part| selector.matches(meta::labels(part)) && meta::name(part) != meta::name(role))
        {
            for rule in tree::items(part, &["rules"]) {
                if !rules.contains(rule) {
                    rules.push(rule.clone());
                }
            }
        }
    }
    Ok((tree::items(role, &["rules"]) != rules.as_slice()).then_some(rules))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aggregated_rules_are_deduplicated() {
        let role = |name: &str, label: &str, rules: Value| {
            Arc::new(json!({"metadata": {"name": name, "labels": {"to": label}}, "rules": rules}))
        };
        let all = vec![
            role("b", "edit", json!([{"verbs": ["x"]}, {"verbs": ["y"]}])),
            role("a", "edit", json!([{"verbs": ["y"]}])),
            role("c", "view", json!([{"verbs": ["z"]}])),
        ];
        let mut edit = json!({"metadata": {"name": "edit", "labels": {"to": "edit"}},
            "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"to": "edit"}}]}, "rules": []});
        let rules = plan(&edit, all.clone()).unwrap().unwrap();
        assert_eq!(rules, [json!({"verbs": ["y"]}), json!({"verbs": ["x"]})]);
        edit["rules"] = rules.into();
        assert_eq!(plan(&edit, all.clone()).unwrap(), None, "settled");
        assert_eq!(plan(&all[0], all.clone()).unwrap(), None, "not aggregated");
    }
}
