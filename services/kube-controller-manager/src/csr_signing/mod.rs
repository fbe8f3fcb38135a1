//! certificatesigningrequest-signing-controller: signs approved requests with the CAs from `--cluster-signing-*`.
//!
//! Requests are parsed only by `pki::Requested`, so that validation, admission, approver and signer agree on their
//! content.

pub mod plan;

use std::sync::Arc;

use apimachinery::{meta, time, tree};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use controller::{Action, Controller, Error, WorkQueue};
use jiff::Timestamp;
use pki::{Ca, Requested};
use serde_json::{Value, json};
use tracing::info;

use crate::context::Context;
use crate::handlers;
use crate::object;
use crate::resource::CERTIFICATESIGNINGREQUESTS;

/// Runs the controller, or idles if no CA is configured.
pub async fn run(context: Context) {
    let Some(signing) = context.signing.clone() else {
        info!("CSR signing is disabled: no --cluster-signing-*-file is set");
        return context.shutdown.wait().await;
    };
    let requests = context.informers.get(CERTIFICATESIGNINGREQUESTS);
    requests.synced().await;
    let queue = WorkQueue::new();
    let this = Arc::clone(&signing);
    let to = queue.clone();
    handlers::on_change(&requests, move |change| {
        if plan::needs_signing(change.object()) && this.authority(change.object()).is_some() {
            to.add(meta::name(change.object()).to_owned());
        }
    });
    let sync = async |name: String| -> Result<Action, Error> {
        let Some(csr) = requests.get("", &name).filter(|csr| plan::needs_signing(csr)) else {
            return Ok(Action::AwaitChange);
        };
        let Some(ca) = signing.authority(&csr) else { return Ok(Action::AwaitChange) };
        let new = sign(ca, signing.max_duration, &csr, Timestamp::now());
        context.client.update_sub(CERTIFICATESIGNINGREQUESTS, None, &name, "status", &new).await?;
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("csr-signing", queue).workers(2).run(sync).await;
}

/// Returns the request with either its certificate or a Failed condition.
fn sign(ca: &Ca, max_duration: i64, csr: &Value, now: Timestamp) -> Value {
    let mut new = csr.clone();
    match certificate(ca, max_duration, csr, now) {
        Ok(pem) => new["status"]["certificate"] = STANDARD.encode(pem).into(),
        Err((reason, message)) => {
            let now = time::rfc3339(now);
            let condition = json!({"type": "Failed", "status": "True", "reason": reason, "message": message, "lastUpdateTime": now});
            let mut conditions = tree::items(csr, &["status", "conditions"]).to_vec();
            object::set_condition(&mut conditions, condition, &now);
            new["status"]["conditions"] = conditions.into();
        }
    }
    new
}

fn certificate(ca: &Ca, max_duration: i64, csr: &Value, now: Timestamp) -> Result<String, (&'static str, String)> {
    let invalid = |message: String| ("SignerValidationFailure", message);
    let pem =
        STANDARD.decode(tree::str_at(csr, &["spec", "request"])).map_err(|e| invalid(format!("spec.request: {e}")))?;
    let pem = String::from_utf8(pem).map_err(|e| invalid(format!("spec.request: {e}")))?;
    let requested = Requested::from_pem(&pem).map_err(|e| invalid(e.to_string()))?;
    let uses = plan::permit(csr, &requested).map_err(invalid)?;
    let until = now.as_second().saturating_add(plan::lifetime(csr, max_duration));
    ca.grant(&requested, uses, until).map_err(|e| ("SigningError", e.to_string()))
}
