//! token-cleaner-controller: deletes expired bootstrap tokens.

use apimachinery::{meta, tree};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::DeleteParams;
use client::resource::SECRETS;
use controller::{Action, Controller, Error, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use serde_json::Value;

use crate::clock;
use crate::context::Context;
use crate::handlers;

/// The namespace of bootstrap token Secrets.
pub const NAMESPACE: &str = "kube-system";
const KIND: &str = "bootstrap.kubernetes.io/token";

pub async fn run(context: Context) {
    let secrets = context.informers.get(SECRETS);
    secrets.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&secrets, move |change| {
        if is_token(change.object()) {
            to.add(meta::name(change.object()).to_owned());
        }
    });
    let sync = async |name: String| -> Result<Action, Error> {
        let Some(secret) = secrets.get(NAMESPACE, &name).filter(|s| is_token(s)) else {
            return Ok(Action::AwaitChange);
        };
        let Some(expiry) = expiry(&secret) else { return Ok(Action::AwaitChange) };
        let left = clock::until(Timestamp::now(), expiry);
        if !left.is_zero() {
            return Ok(Action::Requeue(left));
        }
        let preconditions = DeleteParams {
            uid: Some(meta::uid(&secret).to_owned()),
            // Fail if the expiration was extended in the meantime.
            resource_version: Some(meta::resource_version(&secret).to_owned()),
            ..DeleteParams::default()
        };
        ignore_not_found(context.client.delete(SECRETS, Some(NAMESPACE), &name, &preconditions).await)?;
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("token-cleaner", queue).run(sync).await;
}

/// Tells whether a Secret is a bootstrap token.
pub fn is_token(secret: &Value) -> bool {
    tree::str_at(secret, &["type"]) == KIND && meta::namespace(secret) == NAMESPACE
}

/// Decodes an entry of a Secret's data as UTF-8.
pub fn entry(secret: &Value, name: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(secret["data"][name].as_str()?).ok()?).ok()
}

/// Returns the token's expiration. An unparsable one counts as expired.
pub fn expiry(secret: &Value) -> Option<Timestamp> {
    let text = entry(secret, "expiration").filter(|text| !text.is_empty())?;
    Some(clock::parse(&text).unwrap_or(Timestamp::UNIX_EPOCH))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn tokens_expire() {
        let secret = |expiration: &str| json!({"data": {"expiration": STANDARD.encode(expiration)}});
        assert_eq!(expiry(&secret("2026-01-01T00:00:00Z")), clock::parse("2026-01-01T00:00:00Z"));
        assert_eq!(expiry(&secret("soon")), Some(Timestamp::UNIX_EPOCH));
        assert_eq!(expiry(&json!({})), None);
    }
}
