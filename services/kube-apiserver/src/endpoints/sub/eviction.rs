//! POST pods/<name>/eviction: a delete that respects disruption budgets.

use super::super::delete::{self, DeleteOptions};
use super::super::update::ensure_namespace;
use super::super::{Target, decode, encode, read};
use crate::admission::{self, AdmissionRequest, Operation};
use crate::context::Call;
use crate::storage::{Preconditions, Stored};
use crate::transport::body::{Request, Response};
use crate::transport::respond;
use api_resources::errors::ApiError;
use api_resources::resource::Subresource;
use apimachinery::meta::{self, Condition};
use apimachinery::selector::LabelSelector;
use apimachinery::tree::{items, str_at};
use serde_json::{Value, json};
use std::sync::Arc;

/// Limit on `status.disruptedPods`: evictions that the disruption controller has not yet observed.
const DISRUPTED_MAX: usize = 2000;
/// Attempts to evict a pod that keeps changing concurrently.
const MAX_ATTEMPTS: usize = 20;
const BUDGET_VIOLATED: &str = "Cannot evict pod as it would violate the pod's disruption budget.";

pub async fn create(call: &Call, target: &Target, sub: &Subresource, request: Request) -> Result<Response, ApiError> {
    let mut eviction = decode::subresource_object(call, request, &target.res, sub).await?.object;
    ensure_namespace(&mut eviction, target)?;
    if meta::name(&eviction) != target.name {
        return Err(ApiError::bad_request("name in URL does not match name in Eviction object"));
    }
    let dry_run = DeleteOptions::parse(&eviction["deleteOptions"])?.dry_run | call.dry_run()?;
    let admission = AdmissionRequest {
        subresource: Some("eviction"),
        ..AdmissionRequest::new(Operation::Create, &target.res, &target.namespace, &target.name, &mut eviction)
    };
    admission::admit_and_validate(&call.context(dry_run), admission).await?;
    let options = DeleteOptions { dry_run, ..DeleteOptions::parse(&eviction["deleteOptions"])? };
    for _ in 0..MAX_ATTEMPTS {
        let pod = read::find(call, target).await?;
        options.preconditions.check(&target.res, &pod)?;
        let permission = check_budget(call, &pod, options.dry_run).await?;
        match evict(call, target, &pod, permission, &options).await {
            // The pod may have become ready and now count against the budget: check again.
            Err(error) if permission == Permission::IfUnchanged && error.reason() == "Conflict" => {}
            Err(error) => return Err(error),
            Ok(()) => {
                let status =
                    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
                encode::audit_status(call, &status);
                return Ok(respond::json(201, &status));
            }
        }
    }
    Err(ApiError::too_many_requests(BUDGET_VIOLATED, 10))
}

/// Terms on which an eviction is permitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Permission {
    /// The pod is finished, terminating, not covered by a budget, or already charged to it.
    Unconditional,
    /// The pod is not ready, and may be evicted only at the observed resourceVersion.
    IfUnchanged,
}

async fn check_budget(call: &Call, pod: &Stored, dry_run: bool) -> Result<Permission, ApiError> {
    let object = pod.object();
    if let Some(permission) = permission_without_budget(&object) {
        return Ok(permission);
    }
    let Some(budget) = budget_of(call, pod).await? else { return Ok(Permission::Unconditional) };
    if allows_unhealthy_eviction(&budget.object(), &object) {
        return Ok(Permission::IfUnchanged);
    }
    charge_budget(call, &budget, &pod.name, dry_run).await?;
    Ok(Permission::Unconditional)
}

/// Permits evicting finished, pending and terminating pods without consulting a budget.
fn permission_without_budget(pod: &Value) -> Option<Permission> {
    match pod["status"]["phase"].as_str().unwrap_or_default() {
        _ if meta::deletion_timestamp(pod).is_some() => Some(Permission::Unconditional),
        "Succeeded" | "Failed" => Some(Permission::Unconditional),
        "Pending" => Some(Permission::IfUnchanged),
        _ => None,
    }
}

/// Returns true if the pod is not ready and `unhealthyPodEvictionPolicy` allows evicting it.
fn allows_unhealthy_eviction(budget: &Value, pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    let ready = conditions.into_iter().flatten().any(|c| c["type"] == "Ready" && c["status"] == "True");
    let number = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
    let enough = number("desiredHealthy") > 0 && number("currentHealthy") >= number("desiredHealthy");
    !ready && (enough || budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow")
}

/// Sets the DisruptionTarget condition and deletes the pod.
async fn evict(
    call: &Call,
    target: &Target,
    pod: &Stored,
    permission: Permission,
    options: &DeleteOptions,
) -> Result<(), ApiError> {
    let exactly = |pod: &Stored| Preconditions {
        uid: Some(pod.uid()),
        resource_version: (permission == Permission::IfUnchanged).then(|| pod.revision.to_string()),
    };
    let mut preconditions = exactly(pod);
    if !options.dry_run {
        let marked = mark_disrupted(call, target, &preconditions).await?;
        preconditions = exactly(&marked);
    }
    let options = DeleteOptions { preconditions, ..options.clone() };
    delete::remove(call, &target.res, &target.namespace, &target.name, &options).await.map(drop)
}

async fn budget_of(call: &Call, pod: &Stored) -> Result<Option<Arc<Stored>>, ApiError> {
    let Some(res) = call.state.resource("policy", "v1", "poddisruptionbudgets") else { return Ok(None) };
    let (budgets, _) = call.state.storage.list(res, Some(&pod.namespace)).await?;
    let mut matching = budgets.into_iter().filter(|b| {
        LabelSelector::from_object(&b.object()["spec"]["selector"])
            .is_ok_and(|selector| pod.labels.are_selected_by(&selector))
    });
    let first = matching.next();
    if matching.next().is_some() {
        return Err(ApiError::internal(
            "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
        ));
    }
    Ok(first)
}

async fn charge_budget(call: &Call, budget: &Stored, pod: &str, dry_run: bool) -> Result<(), ApiError> {
    let Some(res) = call.state.resource("policy", "v1", "poddisruptionbudgets") else { return Ok(()) };
    if dry_run {
        return disrupt(budget.object(), pod, &call.now).map(|_| ());
    }
    let take = |object: Value| disrupt(object, pod, &call.now);
    call.state
        .storage
        .guaranteed_update(res, &budget.namespace, &budget.name, &Preconditions::default(), take)
        .await
        .map(|_| ())
}

/// Decrements `disruptionsAllowed`; 429 if the budget is exhausted or its status is stale.
fn disrupt(mut budget: Value, pod: &str, now: &str) -> Result<Value, ApiError> {
    let name = meta::name(&budget).to_string();
    let reject = |cause: String, retry| {
        Err(ApiError::too_many_requests(BUDGET_VIOLATED, retry).with_cause("DisruptionBudget", cause, ""))
    };
    if budget["status"]["observedGeneration"].as_i64().unwrap_or(0) < meta::generation(&budget) {
        return reject(format!("The disruption budget {name} is still being processed by the server."), 10);
    }
    let allowed = budget["status"]["disruptionsAllowed"].as_i64().unwrap_or(0);
    let broken = |reason: &str, cause: &str| {
        let cause = format!("The disruption budget {name} does not allow evicting pods currently: {cause}");
        Err(ApiError::forbidden("policy", "poddisruptionbudget", &name, reason).with_cause(
            "DisruptionBudget",
            cause,
            "",
        ))
    };
    if allowed < 0 {
        return broken("pdb disruptions allowed is negative", "pdb disruptions allowed is negative");
    }
    if budget["status"]["disruptedPods"].as_object().is_some_and(|map| map.len() > DISRUPTED_MAX) {
        return broken(
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller",
            "too many pending evictions not confirmed by PDB controller",
        );
    }
    if allowed == 0 {
        return reject(format!("The disruption budget {name} {}", why_exhausted(&budget["status"])), 0);
    }
    let status = meta::child_mut(&mut budget, "status");
    status.insert("disruptionsAllowed".into(), json!(allowed - 1));
    let disrupted = status.entry("disruptedPods").or_insert_with(|| json!({}));
    disrupted[pod] = json!(now);
    Ok(budget)
}

/// Completes a sentence about a budget that allows no disruption.
fn why_exhausted(status: &Value) -> String {
    const REFUSES: &str = "does not allow evicting pods currently";
    let [desired, current] = ["desiredHealthy", "currentHealthy"].map(|field| status[field].as_i64().unwrap_or(0));
    let denial =
        items(status, &["conditions"]).iter().find(|c| c["type"] == "DisruptionAllowed" && c["status"] == "False");
    match denial.map_or(("", ""), |c| (str_at(c, &["reason"]), str_at(c, &["message"]))) {
        // The counts are stale then.
        ("SyncFailed", message) if !message.is_empty() => format!("{REFUSES} because it failed sync: {message}"),
        _ if current <= desired => format!("needs {desired} healthy pods and has {current} currently"),
        (_, "") => REFUSES.to_owned(),
        (reason, message) => format!("{REFUSES} ({reason}): {message}"),
    }
}

async fn mark_disrupted(call: &Call, target: &Target, preconditions: &Preconditions) -> Result<Arc<Stored>, ApiError> {
    let message = "Eviction API: evicting";
    let mark = |mut object: Value| {
        let condition =
            Condition { kind: "DisruptionTarget", status: "True", reason: "EvictionByEvictionAPI", message };
        meta::set_condition(&mut object, condition, &call.now);
        Ok(object)
    };
    call.state.storage.guaranteed_update(&target.res, &target.namespace, &target.name, preconditions, mark).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unhealthy_pods_follow_the_eviction_policy() {
        let pod =
            |ready: &str| json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]}});
        let budget = |policy: &str, healthy: i64, desired: i64| json!({"spec": {"unhealthyPodEvictionPolicy": policy}, "status": {"currentHealthy": healthy, "desiredHealthy": desired}});
        for (ready, policy, healthy, desired, want) in [
            ("True", "AlwaysAllow", 2, 1, false),
            ("False", "AlwaysAllow", 0, 1, true),
            ("False", "IfHealthyBudget", 0, 1, false),
            ("False", "IfHealthyBudget", 1, 1, true),
            ("False", "", 1, 1, true),
            ("False", "", 0, 0, false),
        ] {
            let spared = allows_unhealthy_eviction(&budget(policy, healthy, desired), &pod(ready));
            assert_eq!(spared, want, "{ready} {policy} {healthy} of {desired}");
        }
        assert_eq!(permission_without_budget(&pod("True")), None);
        for (phase, permission) in [("Pending", Permission::IfUnchanged), ("Failed", Permission::Unconditional)] {
            assert_eq!(permission_without_budget(&json!({"status": {"phase": phase}})), Some(permission));
        }
    }

    #[test]
    fn a_broken_budget_is_named_as_the_cause() {
        let failed = json!({"type": "DisruptionAllowed", "status": "False", "reason": "SyncFailed", "message": "why"});
        for (status, code, end) in [
            (json!({"disruptionsAllowed": -1}), 403, "pdb disruptions allowed is negative"),
            (json!({"conditions": [failed]}), 429, "because it failed sync: why"),
            (json!({"currentHealthy": 1}), 429, "does not allow evicting pods currently"),
        ] {
            let error = disrupt(json!({"status": status}), "p", "t").unwrap_err().to_value();
            let cause = &error["details"]["causes"][0];
            assert!(error["code"] == code && cause["reason"] == "DisruptionBudget", "{error}");
            assert!(str_at(cause, &["message"]).ends_with(end), "{error}");
        }
    }

    #[test]
    fn eviction_decrements_disruption_budget() {
        let budget = json!({"metadata": {"name": "b", "generation": 2}, "status": {"observedGeneration": 2, "disruptionsAllowed": 1}});
        let spent = disrupt(budget, "p", "t").expect("one left");
        assert_eq!(spent["status"]["disruptedPods"], json!({"p": "t"}));
        let refused = disrupt(spent.clone(), "q", "t").expect_err("none left");
        assert_eq!(
            (refused.code(), refused.0.details.map(|d| d.causes[0].reason.clone())),
            (429, Some("DisruptionBudget".to_string()))
        );
        let mut stale = spent;
        stale["metadata"]["generation"] = json!(3);
        assert_eq!(disrupt(stale, "q", "t").map_err(|e| e.code()), Err(429));
    }
}
