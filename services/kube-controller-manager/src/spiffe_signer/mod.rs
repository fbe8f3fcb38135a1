//! spiffe-signer-controller: gives each pod that asks an X.509-SVID for its service account, and publishes the CA.
//! Not in upstream.
//!
//! It believes the request: NodeRestriction has compared that with the pod, and the namespace is the request's own.

use apimachinery::meta::{self, Condition};
use apimachinery::{time, tree};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use controller::{Action, Controller, Error, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use pki::{Requested, Uses};
use serde_json::{Value, json};
use tracing::info;

use crate::context::Context;
use crate::handlers;
use crate::resource::PODCERTIFICATEREQUESTS;
use crate::signers::{SPIFFE, SpiffeConfig};
use crate::{clock, trust_bundle_publisher};

/// In seconds. Nothing revokes a certificate, so it lasts no longer, whatever the pod would take.
const LIFETIME_MAX: i64 = 24 * 3600;
/// Seconds by which a peer's clock may be behind. The API server refuses five minutes.
const BACKDATING: i64 = 120;
const USES: Uses = Uses { digital_signature: true, key_encipherment: false, client_auth: true, server_auth: true };

/// Runs the controller, or idles if it has no CA.
pub async fn run(context: Context) {
    let Some(config) = &context.spiffe else {
        info!("the signer {SPIFFE} is disabled: no --spiffe-ca-file is set");
        return context.shutdown.wait().await;
    };
    let publishing = trust_bundle_publisher::publish(&context, "spiffe-publisher", SPIFFE, config.ca.cert_pem());
    tokio::join!(publishing, sign(&context, config));
}

async fn sign(context: &Context, config: &SpiffeConfig) {
    let requests = context.informers.get(PODCERTIFICATEREQUESTS);
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&requests, move |change| {
        if is_waiting(change.object()) {
            to.add(meta::key(change.object()));
        }
    });
    let sync = async |key: String| -> Result<Action, Error> {
        let (namespace, name) = meta::split_key(&key);
        if let Some(request) = requests.get(namespace, name).filter(|request| is_waiting(request)) {
            let new = answer(config, &request, Timestamp::now());
            ignore_not_found(
                context.client.update_sub(PODCERTIFICATEREQUESTS, Some(namespace), name, "status", &new).await,
            )?;
        }
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("spiffe-signer", queue).workers(5).run(sync).await;
}

fn is_waiting(request: &Value) -> bool {
    request["spec"]["signerName"] == SPIFFE && tree::items(request, &["status", "conditions"]).is_empty()
}

/// Returns the request with its final status.
fn answer(config: &SpiffeConfig, request: &Value, now: Timestamp) -> Value {
    let mut new = request.clone();
    let account = tree::str_at(request, &["spec", "serviceAccountName"]);
    let id = format!("spiffe://{}/ns/{}/sa/{account}", config.trust_domain, meta::namespace(request));
    let has_annotations =
        tree::map_at(request, &["spec", "unverifiedUserAnnotations"]).is_some_and(|it| !it.is_empty());
    let (kind, reason, message) = if has_annotations {
        ("Denied", "InvalidUnverifiedUserAnnotations", format!("the signer {SPIFFE} takes no userAnnotations"))
    } else {
        match issue(&config.ca, &request["spec"], &id, now) {
            Ok(status) => {
                new["status"] = status;
                ("Issued", "Issued", id)
            }
            Err(error) => ("Failed", "SigningError", error.to_string()),
        }
    };
    meta::set_condition(&mut new, Condition { kind, status: "True", reason, message: &message }, &time::rfc3339(now));
    new
}

/// Takes nothing but the key from the stub. Refreshing at half time lets the pod outlast an outage of the other half.
fn issue(ca: &pki::Ca, spec: &Value, id: &str, now: Timestamp) -> Result<Value, pki::Error> {
    let stub = STANDARD.decode(tree::str_at(spec, &["stubPKCS10Request"])).unwrap_or_default();
    let public_key_info = Requested::from_der(&stub)?.public_key_info;
    let requested = Requested { uris: vec![id.to_owned()], public_key_info, ..Requested::default() };
    let lifetime = tree::int_at(spec, &["maxExpirationSeconds"]).unwrap_or(LIFETIME_MAX).min(LIFETIME_MAX);
    let [from, refresh, until] = [0, lifetime / 2, lifetime].map(|seconds| clock::plus(now, seconds - BACKDATING));
    Ok(json!({
        "certificateChain": ca.grant_between(&requested, USES, from.as_second(), until.as_second())?,
        "notBefore": time::rfc3339(from), "beginRefreshAt": time::rfc3339(refresh), "notAfter": time::rfc3339(until),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_gets_the_name_of_its_service_account_for_a_day_at_most() {
        let config = SpiffeConfig { ca: pki::Ca::generate("pods").unwrap().into(), trust_domain: "example.org".into() };
        let greedy = pki::IssueRequest {
            common_name: "admin".into(),
            dns_names: vec!["bank.example".into()],
            ..pki::IssueRequest::default()
        };
        let stub = pki::csr_for(&pki::KeyPair::generate().unwrap(), &greedy).unwrap();
        let stub = STANDARD.encode(pki::pem_blocks(&stub).next().unwrap().contents());
        let mut request = json!({"metadata": {"namespace": "shop"}, "spec": {
            "signerName": SPIFFE, "serviceAccountName": "till", "stubPKCS10Request": stub,
        }});
        for (asked, lifetime) in [(3600, 3600), (7_862_400, 86_400)] {
            request["spec"]["maxExpirationSeconds"] = asked.into();
            let issued = answer(&config, &request, Timestamp::now());
            assert!(is_waiting(&request) && !is_waiting(&issued));
            assert_eq!(meta::condition(&issued, "Issued").unwrap()["message"], "spiffe://example.org/ns/shop/sa/till");
            let leaf = pki::CertInfo::from_pem(tree::str_at(&issued, &["status", "certificateChain"])).unwrap();
            assert_eq!(leaf.not_after - leaf.not_before, lifetime);
            assert!(leaf.common_name.is_empty() && leaf.dns_names.is_empty() && !leaf.is_ca, "{leaf:?}");
        }
        request["spec"]["unverifiedUserAnnotations"] = json!({"example.com/name": "other"});
        let denied = answer(&config, &request, Timestamp::now());
        assert!(meta::is_condition_true(&denied, "Denied") && denied["status"].get("certificateChain").is_none());
    }
}
