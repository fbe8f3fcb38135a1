//! Binding conditions (KEP-5007): a pod is bound only once the drivers report its allocated devices as ready.

use apimachinery::tree;
use serde_json::Value;

use super::Devices;
use crate::volumes::ClaimKey;

/// A reason why a pod will not get its devices. The messages of `Failed` and `Timeout` are the same as upstream's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeviceBindingError {
    #[error("device binding failed: claim={claim}, reason={reason}, message={message:?}")]
    Failed { claim: Box<str>, reason: String, message: String },
    #[error("device binding timeout")]
    Timeout,
    #[error("resourceclaim {0:?} is no longer allocated")]
    Deallocated(Box<str>),
}

impl Devices {
    /// Tells whether all binding conditions of a claim's devices are true.
    ///
    /// # Errors
    /// A failure condition is true, or the claim has lost its devices.
    pub fn is_ready_for_binding(&self, key: &ClaimKey) -> Result<bool, DeviceBindingError> {
        let (_, claim_name) = key;
        let claim = self.claims.get(key);
        // An assumed allocation is one that the scheduler has made, but that the informer has not confirmed yet.
        let allocation = claim.and_then(|claim| claim.allocation.as_ref()).or_else(|| self.assumed.get(key));
        let allocation = allocation.ok_or_else(|| DeviceBindingError::Deallocated(claim_name.clone()))?;
        let statuses = claim.map_or(&[][..], |claim| tree::items(&claim.object.status, &["devices"]));
        let mut is_ready = true;
        for result in tree::items(&allocation.status, &["devices", "results"]) {
            let is_same_device = |status: &&Value| {
                ["driver", "pool", "device", "shareID"].iter().all(|field| status[field] == result[field])
            };
            let status = statuses.iter().find(is_same_device);
            let conditions = status.map_or(&[][..], |status| tree::items(status, &["conditions"]));
            let true_condition = |kind: &Value| {
                conditions.iter().find(|condition| condition["type"] == *kind && condition["status"] == "True")
            };
            if let Some(failed) = tree::items(result, &["bindingFailureConditions"]).iter().find_map(true_condition) {
                let reason = tree::str_at(failed, &["reason"]).to_owned();
                let message = tree::str_at(failed, &["message"]).to_owned();
                return Err(DeviceBindingError::Failed { claim: claim_name.clone(), reason, message });
            }
            is_ready &= tree::items(result, &["bindingConditions"]).iter().all(|kind| true_condition(kind).is_some());
        }
        Ok(is_ready)
    }
}
