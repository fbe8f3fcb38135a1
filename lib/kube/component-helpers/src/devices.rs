//! Dynamic resource allocation: the devices that a DeviceTaintRule selects (KEP-5055), and extended resources that are
//! served from a DeviceClass (KEP-5004).

use serde_json::Value;

/// Followed by the name of any DeviceClass, this is an extended resource.
pub const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// Annotation of the claim that the scheduler creates for a pod's extended resources.
pub const EXTENDED_CLAIM: &str = "resource.kubernetes.io/extended-resource-claim";

/// Tells whether the `deviceSelector` of a DeviceTaintRule selects the device of that driver, pool and name.
pub fn is_selected(selector: &Value, device: [&str; 3]) -> bool {
    let mut fields = ["driver", "pool", "device"].into_iter().zip(device);
    selector.is_object() && fields.all(|(field, own)| selector[field].as_str().is_none_or(|wanted| wanted == own))
}

/// Names the claim for a pod's extended resources. It looks like upstream's generated name but follows from the pod, so
/// that a pod never has two, and quota can tell it from a claim that only pretends to be it.
pub fn extended_claim_name(pod_name: &str, pod_uid: &str) -> String {
    let base: String = pod_name.chars().chain("-extended-resources-".chars()).take(58).collect();
    base + pod_uid.get(pod_uid.len().saturating_sub(5)..).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Level fact 8.
    #[test]
    fn rule_without_a_selector_taints_nothing_and_an_empty_one_everything() {
        for (selector, expected) in [
            (Value::Null, false),
            (json!({}), true),
            (json!({"driver": "d", "pool": "p", "device": "x"}), true),
            (json!({"device": "x"}), true),
            (json!({"driver": "d", "pool": "q"}), false),
            (json!({"driver": "e"}), false),
            (json!({"device": "y"}), false),
        ] {
            assert_eq!(is_selected(&selector, ["d", "p", "x"]), expected, "{selector}");
        }
    }

    #[test]
    fn names_of_extended_claims_fit_into_a_label() {
        assert_eq!(extended_claim_name("p", "0-abcdef"), "p-extended-resources-bcdef");
        assert_eq!(extended_claim_name(&"p".repeat(253), "0-abcdef").len(), 63);
    }
}
