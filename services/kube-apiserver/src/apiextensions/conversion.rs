//! Calls the conversion webhook of a definition, one object at a time.

use crate::storage::Storage;
use crate::webhook::{Client, ClientConfig, Error};
use api_resources::custom::review::{Failure, Review};
use api_resources::custom::{ConversionWebhook, Converting};
use apimachinery::tree::{items, str_at};
use serde_json::{Value, json};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const USER_AGENT: &str = "kube-apiserver-admission";
/// The versions of ConversionReview that this server speaks.
const VERSIONS: [&str; 2] = ["v1", "v1beta1"];

struct Webhook {
    storage: Storage,
    config: ClientConfig,
    review_version: &'static str,
    /// Made on first use, since most objects are requested in the version that they are stored in.
    client: OnceLock<Result<Client, Error>>,
}

/// Reads `spec.conversion`, and returns `None` for the strategy None.
pub fn webhook(storage: &Storage, conversion: &Value) -> Option<Arc<dyn ConversionWebhook>> {
    if str_at(conversion, &["strategy"]) != "Webhook" {
        return None;
    }
    let offered = items(&conversion["webhook"]["conversionReviewVersions"], &[]).iter();
    let mut shared = offered.filter_map(|offered| VERSIONS.into_iter().find(|known| offered == known));
    Some(Arc::new(Webhook {
        storage: storage.clone(),
        config: ClientConfig::parse(&conversion["webhook"]["clientConfig"]),
        review_version: shared.next().unwrap_or(VERSIONS[0]),
        client: OnceLock::new(),
    }))
}

impl Webhook {
    async fn call(&self, review: &Review<'_>) -> Result<Value, Failure> {
        let failed = |error: &dyn std::fmt::Display| Failure::Call(error.to_string());
        let client = self.client.get_or_init(|| Client::new(&self.config)).as_ref().map_err(|e| failed(e))?;
        let mut request = review.request();
        // Upstream sends an empty response along, and a webhook in Go may fill that in without testing it for nil.
        request["response"] = json!({"uid": "", "convertedObjects": null, "result": {"metadata": {}}});
        let request = request.to_string().into_bytes();
        let reply = client.post(&self.storage, USER_AGENT, request, TIMEOUT).await.map_err(|e| failed(&e))?;
        review.outcome(serde_json::from_slice(&reply).map_err(|e| failed(&e))?)
    }
}

impl ConversionWebhook for Webhook {
    fn convert<'a>(&'a self, object: Value, desired_api_version: &'a str) -> Converting<'a> {
        Box::pin(async move {
            let uid = uuid::Uuid::new_v4().to_string();
            let review = Review { version: self.review_version, uid: &uid, object: &object, desired_api_version };
            self.call(&review).await.map_err(|failure| review.error(&failure))
        })
    }
}
