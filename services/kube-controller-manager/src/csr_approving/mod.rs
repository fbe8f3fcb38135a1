//! certificatesigningrequest-approving-controller: auto-approves kubelet client certificates for authorized requesters.

use apimachinery::{meta, time, tree};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::resource::SUBJECTACCESSREVIEWS;
use controller::{Action, Controller, Error, WorkQueue};
use jiff::Timestamp;
use pki::Requested;
use serde_json::{Value, json};

use crate::context::Context;
use crate::csr_signing::plan::permit;
use crate::handlers;
use crate::object;
use crate::resource::CERTIFICATESIGNINGREQUESTS;
use crate::signers::KUBELET_CLIENT;

pub async fn run(context: Context) {
    let requests = context.informers.get(CERTIFICATESIGNINGREQUESTS);
    requests.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&requests, move |change| {
        if is_pending(change.object()) {
            to.add(meta::name(change.object()).to_owned());
        }
    });
    let sync = async |name: String| -> Result<Action, Error> {
        let Some(csr) = requests.get("", &name).filter(|csr| is_pending(csr)) else { return Ok(Action::AwaitChange) };
        let Some(requested) = read(&csr).filter(|requested| permit(&csr, requested).is_ok()) else {
            return Ok(Action::AwaitChange);
        };
        for (permission, message) in permissions(&csr, &requested) {
            let review = review(&csr, permission);
            let response = context.client.create(SUBJECTACCESSREVIEWS, None, &review).await?;
            if response["status"]["allowed"] == true {
                let new = approved(&csr, message, Timestamp::now());
                context.client.update_sub(CERTIFICATESIGNINGREQUESTS, None, &name, "approval", &new).await?;
                return Ok(Action::AwaitChange);
            }
        }
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("csr-approving", queue).workers(2).run(sync).await;
}

/// Tells whether this is a kubelet client CSR that is not yet approved, denied or issued.
fn is_pending(csr: &Value) -> bool {
    tree::str_at(csr, &["spec", "signerName"]) == KUBELET_CLIENT
        && ["Approved", "Denied"].iter().all(|kind| meta::condition(csr, kind).is_none())
        && tree::str_at(csr, &["status", "certificate"]).is_empty()
}

fn read(csr: &Value) -> Option<Requested> {
    let pem = STANDARD.decode(tree::str_at(csr, &["spec", "request"])).ok()?;
    Requested::from_pem(std::str::from_utf8(&pem).ok()?).ok()
}

/// Lists the subresources that can authorize the request, with their approval messages. A node's renewal of its own
/// certificate comes first.
fn permissions(csr: &Value, requested: &Requested) -> Vec<(&'static str, &'static str)> {
    let for_itself = tree::str_at(csr, &["spec", "username"]) == requested.common_name;
    let own = ("selfnodeclient", "Auto approving self kubelet client certificate after SubjectAccessReview.");
    let any = ("nodeclient", "Auto approving kubelet client certificate after SubjectAccessReview.");
    if for_itself { vec![own, any] } else { vec![any] }
}

fn review(csr: &Value, permission: &str) -> Value {
    let spec = &csr["spec"];
    json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {
            "user": spec["username"], "uid": spec["uid"], "groups": spec["groups"], "extra": spec["extra"],
            "resourceAttributes": {"group": "certificates.k8s.io", "resource": "certificatesigningrequests",
                                   "verb": "create", "subresource": permission, "version": "*"},
        },
    })
}

fn approved(csr: &Value, message: &str, now: Timestamp) -> Value {
    let now = time::rfc3339(now);
    let condition = json!({"type": "Approved", "status": "True", "reason": "AutoApproved", "message": message,
                           "lastUpdateTime": now});
    let mut conditions = tree::items(csr, &["status", "conditions"]).to_vec();
    object::set_condition(&mut conditions, condition, &now);
    let mut new = csr.clone();
    new["status"]["conditions"] = conditions.into();
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_renewal_and_bootstrap_csrs() {
        let requested = Requested { common_name: "system:node:a".to_owned(), ..Requested::default() };
        let csr = |user: &str| json!({"spec": {"username": user, "signerName": KUBELET_CLIENT}});
        let names = |user: &str| permissions(&csr(user), &requested).into_iter().map(|p| p.0).collect::<Vec<_>>();
        assert_eq!(names("system:node:a"), ["selfnodeclient", "nodeclient"]);
        assert_eq!(names("system:bootstrap:x"), ["nodeclient"]);
        assert!(is_pending(&csr("x")));
        let done = approved(&csr("x"), "m", Timestamp::UNIX_EPOCH);
        assert!(!is_pending(&done));
        assert_eq!(review(&csr("x"), "nodeclient")["spec"]["resourceAttributes"]["subresource"], "nodeclient");
    }
}
