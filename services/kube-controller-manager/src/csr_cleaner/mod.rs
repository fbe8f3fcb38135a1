//! certificatesigningrequest-cleaner-controller: deletes old CertificateSigningRequests.

use apimachinery::meta;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::DeleteParams;
use controller::{Action, Controller, Error, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use pki::CertInfo;
use serde_json::Value;

use crate::clock;
use crate::context::Context;
use crate::handlers;
use crate::resource::CERTIFICATESIGNINGREQUESTS;

/// Seconds to keep an approved, denied or failed request, so that the requester can read the result.
const DECIDED_RETENTION: i64 = 3600;
/// Seconds to keep a pending request.
const PENDING_RETENTION: i64 = 24 * 3600;

pub async fn run(context: Context) {
    let requests = context.informers.get(CERTIFICATESIGNINGREQUESTS);
    requests.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&requests, move |change| to.add(meta::name(change.object()).to_owned()));
    let sync = async |name: String| -> Result<Action, Error> {
        let Some(csr) = requests.get("", &name) else { return Ok(Action::AwaitChange) };
        let Some(expiry) = expiry(&csr) else { return Ok(Action::AwaitChange) };
        let left = clock::until(Timestamp::now(), expiry);
        if !left.is_zero() {
            return Ok(Action::Requeue(left));
        }
        let preconditions = DeleteParams { uid: Some(meta::uid(&csr).to_owned()), ..DeleteParams::default() };
        ignore_not_found(context.client.delete(CERTIFICATESIGNINGREQUESTS, None, &name, &preconditions).await)?;
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("csr-cleaner", queue).run(sync).await;
}

/// Returns the end of the retention period, or the certificate's expiry if that is earlier.
fn expiry(csr: &Value) -> Option<Timestamp> {
    let decided = ["Approved", "Denied", "Failed"].into_iter().filter_map(|kind| meta::condition(csr, kind));
    let decided = decided.filter_map(|c| clock::parse(c["lastUpdateTime"].as_str()?)).max();
    let by_age = match decided {
        Some(at) => clock::plus(at, DECIDED_RETENTION),
        None => clock::plus(clock::parse(meta::creation_timestamp(csr))?, PENDING_RETENTION),
    };
    Some(certificate_expiry(csr).map_or(by_age, |ends| ends.min(by_age)))
}

fn certificate_expiry(csr: &Value) -> Option<Timestamp> {
    let pem = STANDARD.decode(csr["status"]["certificate"].as_str()?).ok()?;
    let info = CertInfo::from_pem(std::str::from_utf8(&pem).ok()?).ok()?;
    Timestamp::from_second(info.not_after).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn decided_csrs_are_cleaned_up_sooner() {
        let created = "2026-01-01T00:00:00Z";
        let at = |hours: i64| Some(clock::plus(created.parse().unwrap(), hours * 3600));
        let mut csr = json!({"metadata": {"creationTimestamp": created}, "status": {}});
        assert_eq!(expiry(&csr), at(24));
        csr["status"]["conditions"] = json!([{"type": "Denied", "lastUpdateTime": "2026-01-01T02:00:00Z"}]);
        assert_eq!(expiry(&csr), at(3));
    }
}
