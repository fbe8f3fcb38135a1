//! Consumable capacity (KEP-5075): a device that allows multiple allocations is handed out in shares, each of which
//! takes a part of every capacity.

use apimachinery::quantity::Quantity;
use apimachinery::tree;
use component_helpers::resource::{ResourceList, quantity};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::objects::Device;

/// Returns how much of each capacity of a device an allocation with these `capacity.requests` consumes, or `None` if
/// the device could not satisfy the requests even with all of its capacity free.
///
/// For a device that is allocated as a whole, the result is an empty list: the requests only state its minimum size.
pub fn consumption(device: &Device, requests: &ResourceList) -> Option<ResourceList> {
    if !requests.iter().all(|(name, requested)| total(device, name).is_some_and(|total| *requested <= total)) {
        return None;
    }
    let mut consumed = ResourceList::new();
    if !device.allow_multiple_allocations {
        return Some(consumed);
    }
    for (name, capacity) in device.capacity.as_object().into_iter().flatten() {
        let policy = &capacity["requestPolicy"];
        let total = total(device, name)?;
        let amount = match requests.get(name) {
            Some(requested) => round_up(*requested, policy)?,
            // Without a request or a default, the allocation takes the whole capacity.
            None => quantity(&policy["default"]).unwrap_or(total),
        };
        // A negative amount would increase the capacity that is left for other claims.
        if amount.sign() < 0 || amount > total {
            return None;
        }
        consumed.insert(name.clone(), amount);
    }
    Some(consumed)
}

fn total(device: &Device, name: &str) -> Option<Quantity> {
    quantity(&device.capacity[name]["value"])
}

/// Returns the least amount that the policy allows and that covers the request.
fn round_up(requested: Quantity, policy: &Value) -> Option<Quantity> {
    let values = tree::items(policy, &["validValues"]);
    if !values.is_empty() {
        return values.iter().filter_map(quantity).filter(|value| *value >= requested).min();
    }
    let [min, max, step] = ["min", "max", "step"].map(|field| quantity(&policy["validRange"][field]));
    let amount = match (min, step.filter(|step| step.sign() > 0)) {
        (Some(min), _) if requested <= min => min,
        (Some(min), Some(step)) => {
            // Round up to the next value of the form `min + n * step`. `missing` is the distance to that value.
            let missing = (min.value().checked_sub(requested.value())?).rem_euclid(step.value());
            Quantity::from_bytes(requested.value().checked_add(missing)?)
        }
        _ => requested,
    };
    max.is_none_or(|max| amount <= max).then_some(amount)
}

/// Returns whether a device has enough capacity for the share `wanted` in addition to the shares already `taken`.
pub fn covers<'a>(
    device: &Device,
    wanted: &ResourceList,
    taken: impl Iterator<Item = &'a ResourceList> + Clone,
) -> bool {
    wanted.iter().all(|(name, amount)| {
        let sum = taken.clone().filter_map(|share| share.get(name)).fold(*amount, |sum, other| sum.add(*other));
        total(device, name).is_some_and(|total| sum <= total)
    })
}

/// Derives the UUID of a share from its claim and its position among the claim's devices.
pub fn share_id(claim_uid: &str, position: usize) -> String {
    let digest = Sha256::digest(format!("{claim_uid}/{position}"));
    // Reads a range of the digest's bytes as a big-endian number. A UUID has groups of 4, 2, 2, 2 and 6 bytes.
    let number = |from: usize, to: usize| digest[from..to].iter().fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte));
    // As RFC 9562 requires, set the four version bits to 8 (custom) and the two variant bits to binary 10.
    let version = number(6, 8) & 0x0fff | 0x8000;
    let variant = number(8, 10) & 0x3fff | 0x8000;
    format!("{:08x}-{:04x}-{version:04x}-{variant:04x}-{:012x}", number(0, 4), number(4, 6), number(10, 16))
}

#[cfg(test)]
mod tests {
    use component_helpers::resource::resource_list;
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_are_rounded_up_to_what_the_policy_allows() {
        let range = json!({"default": "4", "validRange": {"min": "2", "step": "2", "max": "8"}});
        let values = json!({"default": "1", "validValues": ["1", "5"]});
        // The device has 10 units of the capacity "m". Each row has the request policy, the requests, and the amount
        // that is consumed, or `None` if the device cannot satisfy the requests.
        for (policy, requests, expected) in [
            (&Value::Null, json!({}), Some("10")),
            (&Value::Null, json!({"m": "500m"}), Some("500m")),
            (&Value::Null, json!({"m": "11"}), None),
            (&Value::Null, json!({"m": "-1"}), None),
            (&Value::Null, json!({"other": "1"}), None),
            (&range, json!({}), Some("4")),
            (&range, json!({"m": "1"}), Some("2")),
            (&range, json!({"m": "5"}), Some("6")),
            (&range, json!({"m": "8"}), Some("8")),
            (&range, json!({"m": "9"}), None),
            (&values, json!({"m": "2"}), Some("5")),
            (&values, json!({"m": "6"}), None),
        ] {
            let capacity = json!({"m": {"value": "10", "requestPolicy": policy}});
            let device = Device { capacity, allow_multiple_allocations: true, ..Device::default() };
            let found = consumption(&device, &resource_list(Some(&requests))).map(|all| all["m"].to_string());
            assert_eq!(found.as_deref(), expected, "{requests} under {policy}");
        }
    }
}
