//! Enforces ResourceQuotas. A request adds its usage to the quota's status atomically before its object is stored; the
//! quota controller recalculates the usage periodically.
//!
//! A request is charged once across retries ([`Charges`]) and refunded if it is rejected later. If the outcome is
//! unknown (the store timed out, the client disconnected), the charge remains until the next recalculation.

use crate::context::Charges;
use std::sync::Arc;

use apimachinery::meta;
use apimachinery::quantity::Quantity;
use component_helpers::quota::{extended_usage, in_scope, object_usage};
use component_helpers::resource::{Amount as _, ResourceList, resource_list};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::quota_constraints::missing_requirements;
use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::context::Context;
use crate::state::State;
use crate::storage::{Preconditions, Stored, Swap};
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{at, object, set, str_at};

pub struct ResourceQuota;

impl Plugin for ResourceQuota {
    fn name(&self) -> &'static str {
        "ResourceQuota"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move { if affects_quota(request) { charge(cx, request).await } else { Ok(()) } })
    }
}

/// Returns true for namespaced creates, and for updates that can change an object's usage or scope.
fn affects_quota(request: &AdmissionRequest<'_>) -> bool {
    let row = request.resource;
    if !row.namespaced
        || row.is_virtual()
        || (row.group().is_empty() && row.plural() == "events")
        || row.group() == "events.k8s.io"
    {
        return false;
    }
    match (request.operation, request.subresource) {
        (Operation::Create, None) => true,
        (Operation::Update, None) => {
            row.group().is_empty() && matches!(row.plural(), "pods" | "services" | "persistentvolumeclaims")
        }
        (Operation::Update, Some("resize")) => row.group().is_empty() && row.plural() == "pods",
        (Operation::Update, Some("status")) => row.group().is_empty() && row.plural() == "persistentvolumeclaims",
        _ => false,
    }
}

/// Returns what a new ResourceClaim uses of extended resources, which depends on other objects.
async fn claimed_usage(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<ResourceList, ApiError> {
    if !request.is("resource.k8s.io", "resourceclaims") {
        return Ok(ResourceList::new());
    }
    let classes = super::list_objects(cx, "resource.k8s.io", "deviceclasses", "").await?;
    let owner = match meta::controller_of(request.object).filter(|owner| owner["kind"] == "Pod") {
        Some(owner) => super::get_object(cx, "", "pods", request.namespace, str_at(owner, &["name"])).await?,
        None => None,
    };
    Ok(extended_usage(request.object, classes.iter(), owner.map(|pod| pod.object()).as_ref(), Timestamp::now()))
}

/// Returns the request's change in usage for the resources that the quota limits.
fn usage_delta(request: &AdmissionRequest<'_>, quota: &Value, claimed: &ResourceList) -> ResourceList {
    let row = request.resource;
    let usage = |o: &Value| {
        if in_scope(quota, row.group(), row.plural(), o) {
            let mut usage = object_usage(row.group(), row.plural(), o, Timestamp::now());
            usage.add(claimed);
            usage
        } else {
            ResourceList::new()
        }
    };
    let before = request.old.filter(|_| request.operation == Operation::Update).map(usage).unwrap_or_default();
    let mut delta = usage(request.object);
    for (name, amount) in before {
        let now = delta.remove(&name).unwrap_or(Quantity::from_value(0));
        delta.insert(name, now.sub(amount));
    }
    let hard = resource_list(at(quota, &["status", "hard"]));
    delta.retain(|name, amount| hard.contains_key(name) && amount.sign() != 0);
    delta
}

/// Returns the quota with `delta` added to `status.used`.
///
/// # Errors
/// The usage has not been calculated yet, or `enforced` is set and a hard limit would be exceeded.
fn add_usage(quota: &Value, delta: &ResourceList, enforced: bool) -> Result<Value, String> {
    let name = str_at(quota, &["metadata", "name"]);
    let hard = resource_list(at(quota, &["status", "hard"]));
    let used = resource_list(at(quota, &["status", "used"]));
    let unknown: Vec<&str> = delta.keys().filter(|n| !used.contains_key(*n)).map(String::as_str).collect();
    if !unknown.is_empty() {
        return Err(format!("status unknown for quota: {name}, resources: {}", unknown.join(",")));
    }
    let mut next = used.clone();
    let mut over = Vec::new();
    for (resource, amount) in delta {
        let (Some(have), Some(limit)) = (used.get(resource), hard.get(resource)) else { continue };
        let sum = have.add(*amount);
        // A decrease is always allowed, even if the quota is already exceeded.
        if enforced && amount.sign() > 0 && sum.milli() > limit.milli() {
            over.push(resource.as_str());
        }
        let sum = if sum.sign() < 0 { Quantity::from_value(0) } else { sum };
        next.insert(resource.clone(), sum);
    }
    if !over.is_empty() {
        let render = |map: &ResourceList| {
            let parts: Vec<String> = over.iter().filter_map(|n| Some(format!("{n}={}", map.get(*n)?))).collect();
            parts.join(",")
        };
        let requested = render(delta);
        let used = render(&used);
        let limited = render(&hard);
        return Err(format!("exceeded quota: {name}, requested: {requested}, used: {used}, limited: {limited}"));
    }
    let next: serde_json::Map<String, Value> = next.into_iter().map(|(n, q)| (n, json!(q.to_string()))).collect();
    let mut changed = quota.clone();
    set(object(&mut changed, "status"), "used", Value::Object(next));
    Ok(changed)
}

/// Charges all quotas of the namespace or none. All are checked before the first is written; those whose write
/// conflicts are checked again.
async fn charge(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(row) = cx.state.resource("", "v1", "resourcequotas") else { return Ok(()) };
    let storage = &cx.state.storage;
    let cache = super::current_cache(cx, row).await;
    cache.synced().await;
    let (mut pending, _) = cache.snapshot(&format!("{}/", request.namespace));
    let claimed = if pending.is_empty() { ResourceList::new() } else { claimed_usage(cx, request).await? };
    let mut cached = true;
    while !pending.is_empty() {
        let changes = match changes(cx, request, &pending, &claimed) {
            Ok(changes) => changes,
            // The cache may be stale: check against the store before rejecting.
            Err(_) if cached => {
                pending = reload(cx, &pending).await?;
                cached = false;
                continue;
            }
            Err(reason) => return Err(request.forbidden(&reason)),
        };
        pending = Vec::new();
        for (stored, delta, changed) in changes {
            if cx.dry_run {
                continue;
            }
            match storage.swap(row, changed, stored.revision).await? {
                Swap::Done(_) => {
                    let mut charges = cx.charges.lock();
                    let charged = charges.entry((stored.namespace.clone(), stored.name.clone())).or_default();
                    *charged = sum(charged, &delta, Quantity::add);
                }
                // A quota that was deleted meanwhile drops out.
                Swap::Conflict(found) => pending.extend(found),
            }
        }
    }
    Ok(())
}

async fn reload(cx: &Context<'_>, quotas: &[Arc<Stored>]) -> Result<Vec<Arc<Stored>>, ApiError> {
    let Some(row) = cx.state.resource("", "v1", "resourcequotas") else { return Ok(Vec::new()) };
    let mut found = Vec::new();
    for quota in quotas {
        found.extend(cx.state.storage.get(row, &quota.namespace, &quota.name).await?);
    }
    Ok(found)
}

/// The stored quota, the usage delta and the updated quota.
type Change = (Arc<Stored>, ResourceList, Value);

fn changes(
    cx: &Context<'_>,
    request: &AdmissionRequest<'_>,
    quotas: &[Arc<Stored>],
    claimed: &ResourceList,
) -> Result<Vec<Change>, String> {
    let mut changes = Vec::new();
    for stored in quotas {
        let charged = cx.charges.lock().get(&(stored.namespace.clone(), stored.name.clone())).cloned();
        let quota = stored.object();
        let delta = uncharged_delta(request, &quota, claimed, &charged.unwrap_or_default())?;
        if !delta.is_empty() {
            // A status update reports what has already happened, so limits are not enforced.
            let changed = add_usage(&quota, &delta, request.subresource != Some("status"))?;
            changes.push((stored.clone(), delta, changed));
        }
    }
    Ok(changes)
}

/// Returns the usage delta minus what earlier attempts of this request were charged.
fn uncharged_delta(
    request: &AdmissionRequest<'_>,
    quota: &Value,
    claimed: &ResourceList,
    charged: &ResourceList,
) -> Result<ResourceList, String> {
    let row = request.resource;
    let hard = resource_list(at(quota, &["status", "hard"]));
    let counted = |object: &Value| in_scope(quota, row.group(), row.plural(), object);
    // A pod that is already counted can be updated even if it lacks required requests or limits.
    let stays = request.subresource.is_none() && request.old.is_some_and(counted);
    if row.group().is_empty()
        && row.plural() == "pods"
        && counted(request.object)
        && !stays
        && let Some(reason) = missing_requirements(&hard, request.object)
    {
        return Err(format!("failed quota: {}: {reason}", str_at(quota, &["metadata", "name"])));
    }
    let mut delta = sum(&usage_delta(request, quota, claimed), charged, Quantity::sub);
    delta.retain(|name, amount| hard.contains_key(name) && amount.sign() != 0);
    Ok(delta)
}

fn sum(left: &ResourceList, right: &ResourceList, combine: impl Fn(Quantity, Quantity) -> Quantity) -> ResourceList {
    let mut sum = left.clone();
    for (name, amount) in right {
        let have = sum.remove(name).unwrap_or(Quantity::from_value(0));
        sum.insert(name.clone(), combine(have, *amount));
    }
    sum
}

/// Reverts the charges of a rejected request.
pub async fn refund(state: &State, charges: Charges) {
    let Some(row) = state.resource("", "v1", "resourcequotas") else { return };
    for ((namespace, name), charged) in charges {
        let back = sum(&ResourceList::new(), &charged, Quantity::sub);
        // Limits are not enforced: usage that the update freed must be restored even if another request has taken it
        // since.
        let change = |quota: Value| Ok(add_usage(&quota, &back, false).unwrap_or(quota));
        let written = state.storage.guaranteed_update(row, &namespace, &name, &Preconditions::default(), change).await;
        if let Err(error) = written {
            tracing::warn!(namespace, name, %error, "failed to refund quota usage of a rejected request");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(hard: Value, used: Value) -> Value {
        json!({"metadata": {"name": "q"}, "status": {"hard": hard, "used": used}})
    }

    #[test]
    fn usage_is_charged_and_limited() {
        let pod = |cpu: &str| {
            let object = json!({"spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}});
            let mut usage = object_usage("", "pods", &object, Timestamp::now());
            usage.retain(|n, _| matches!(n.as_str(), "pods" | "requests.cpu"));
            usage
        };
        let q = quota(json!({"pods": "2", "requests.cpu": "1"}), json!({"pods": "1", "requests.cpu": "600m"}));
        let after = add_usage(&q, &pod("400m"), true).expect("fits");
        assert_eq!(after["status"]["used"], json!({"pods": "2", "requests.cpu": "1"}));
        assert_eq!(
            add_usage(&q, &pod("500m"), true).expect_err("too much"),
            "exceeded quota: q, requested: requests.cpu=500m, used: requests.cpu=600m, limited: requests.cpu=1"
        );
        assert_eq!(
            add_usage(&after, &pod("0"), true).expect_err("too many"),
            "exceeded quota: q, requested: pods=1, used: pods=2, limited: pods=2"
        );
        let fresh = quota(json!({"pods": "2"}), json!({}));
        let only = ResourceList::from([("pods".to_owned(), Quantity::from_value(1))]);
        assert_eq!(
            add_usage(&fresh, &only, true).expect_err("unknown"),
            "status unknown for quota: q, resources: pods"
        );
    }

    #[test]
    fn a_request_is_charged_once() {
        let q = quota(
            json!({"services.nodeports": "5", "services": "5"}),
            json!({"services.nodeports": "2", "services": "1"}),
        );
        let service = |ports: usize| json!({"spec": {"type": "NodePort", "ports": vec![json!({"port": 1}); ports]}});
        let old = service(2);
        let mut new = service(4);
        let resource = crate::testing::lookup("", "v1", "services").expect("in the table");
        let mut request = AdmissionRequest {
            old: Some(&old),
            ..AdmissionRequest::new(Operation::Update, resource, "n", "s", &mut new)
        };
        let render = |delta: ResourceList| delta.iter().map(|(n, q)| format!("{n}={q}")).collect::<Vec<_>>();
        let first = uncharged_delta(&request, &q, &ResourceList::new(), &ResourceList::new()).expect("known");
        assert_eq!(render(first.clone()), ["services.nodeports=2"]);
        assert!(
            uncharged_delta(&request, &q, &ResourceList::new(), &first).expect("known").is_empty(),
            "the same again"
        );
        let meanwhile = service(3);
        request.old = Some(&meanwhile);
        let less = uncharged_delta(&request, &q, &ResourceList::new(), &first).expect("known");
        assert_eq!(render(less.clone()), ["services.nodeports=-1"], "a concurrent write intervened");
        let spent = add_usage(&add_usage(&q, &first, true).expect("fits"), &less, true).expect("gives back");
        assert_eq!(spent["status"]["used"], json!({"services.nodeports": "3", "services": "1"}));
        let back = sum(&ResourceList::new(), &sum(&first, &less, Quantity::add), Quantity::sub);
        assert_eq!(
            add_usage(&spent, &back, true).expect("gives back")["status"],
            q["status"],
            "a refused request costs nothing"
        );
        let taken = quota(json!({"services.nodeports": "5"}), json!({"services.nodeports": "5"}));
        let again = ResourceList::from([("services.nodeports".to_owned(), Quantity::from_value(1))]);
        let used = add_usage(&taken, &again, false).expect("nobody refuses it")["status"]["used"].clone();
        assert_eq!(used, json!({"services.nodeports": "6"}), "usage released by a rejected update is restored");
    }

    #[test]
    fn updates_move_objects_between_scopes() {
        let one = |plural: &str| json!({plural: "1"});
        let scoped = |plural: &str, scope: Value| {
            let mut quota = quota(one(plural), one(plural));
            quota["spec"] = json!({"scopeSelector": {"matchExpressions": [scope]}});
            quota
        };
        let exists = |scope: &str| scoped("pods", json!({"scopeName": scope, "operator": "Exists"}));
        let class = |name: &str| {
            scoped(
                "persistentvolumeclaims",
                json!({"scopeName": "VolumeAttributesClass", "operator": "In", "values": [name]}),
            )
        };
        let pod = |deadline: Value| json!({"spec": {"activeDeadlineSeconds": deadline, "containers": [{"name": "a"}]}});
        let claim = |requested: &str, current: &str| json!({"spec": {"volumeAttributesClassName": requested}, "status": {"currentVolumeAttributesClassName": current}});
        let ends = pod(json!(5));
        let endless = pod(Value::Null);
        let table = [
            ("pods", None, exists("Terminating"), &endless, &ends, 1),
            ("pods", None, exists("NotTerminating"), &endless, &ends, -1),
            ("pods", None, exists("Terminating"), &ends, &pod(json!(3)), 0),
            ("pods", None, exists("BestEffort"), &endless, &ends, 0),
            ("persistentvolumeclaims", None, class("gold"), &claim("", ""), &claim("gold", ""), 1),
            ("persistentvolumeclaims", None, class("gold"), &claim("gold", "gold"), &claim("iron", "gold"), 0),
            (
                "persistentvolumeclaims",
                Some("status"),
                class("gold"),
                &claim("iron", "gold"),
                &claim("iron", "iron"),
                -1,
            ),
        ];
        for (plural, subresource, quota, old, new, want) in table {
            let resource = crate::testing::lookup("", "v1", plural).expect("in the table");
            let mut object = new.clone();
            let operation = Operation::Update;
            let old = Some(old);
            let request = AdmissionRequest {
                subresource,
                old,
                ..AdmissionRequest::new(operation, resource, "n", "o", &mut object)
            };
            assert!(affects_quota(&request));
            let delta = uncharged_delta(&request, &quota, &ResourceList::new(), &ResourceList::new()).expect("known");
            let got = delta.get(plural).map_or(0, |amount| amount.milli() / 1000);
            assert_eq!(got, want, "{} from {old:?} to {new}", quota["spec"]);
            assert_eq!(add_usage(&quota, &delta, true).is_err(), want > 0, "the quota is used up");
            assert!(add_usage(&quota, &delta, false).is_ok());
        }
    }

    #[test]
    fn containers_must_specify_quota_tracked_resources() {
        let quota = quota(json!({"requests.cpu": "1"}), json!({"requests.cpu": "0"}));
        let resource = crate::testing::lookup("", "v1", "pods").expect("in the table");
        let old = json!({"spec": {"containers": [{"name": "a"}]}});
        for (operation, subresource, old, refused) in [
            (Operation::Create, None, None, true),
            (Operation::Update, None, Some(&old), false),
            (Operation::Update, Some("resize"), Some(&old), true),
        ] {
            let mut object = json!({"spec": {"containers": [{"name": "a"}]}});
            let request = AdmissionRequest {
                subresource,
                old,
                ..AdmissionRequest::new(operation, resource, "n", "o", &mut object)
            };
            assert_eq!(
                uncharged_delta(&request, &quota, &ResourceList::new(), &ResourceList::new()).is_err(),
                refused,
                "{subresource:?}"
            );
        }
    }

    #[test]
    fn containers_without_requests_are_named() {
        let hard = ResourceList::from([("requests.cpu".to_owned(), Quantity::from_value(1))]);
        let silent = json!({"spec": {"containers": [{"name": "b"}, {"name": "a"}]}});
        assert_eq!(missing_requirements(&hard, &silent).as_deref(), Some("must specify requests.cpu for: a,b"));
    }
}
