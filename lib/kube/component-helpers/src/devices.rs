//! Dynamic resource allocation: the devices that a DeviceTaintRule selects (KEP-5055), and extended resources that are
//! served from a DeviceClass (KEP-5004).

use serde_json::Value;

/// This prefix, followed by the name of any DeviceClass, is the implicit extended resource of that class.
pub const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// Annotation of the claim that the scheduler creates for a pod's extended resources.
pub const EXTENDED_CLAIM: &str = "resource.kubernetes.io/extended-resource-claim";

/// Returns whether the `deviceSelector` of a DeviceTaintRule selects a device, given as `[driver, pool, name]`. A
/// missing selector selects no device, and an empty selector selects all devices.
pub fn is_selected(selector: &Value, device: [&str; 3]) -> bool {
    let mut fields = ["driver", "pool", "device"].into_iter().zip(device);
    selector.is_object() && fields.all(|(field, actual)| selector[field].as_str().is_none_or(|wanted| wanted == actual))
}

/// Returns the name of the ResourceClaim for a pod's extended resources. The name looks like upstream's generated one,
/// but its suffix comes from the pod's UID. A pod therefore never gets two such claims, and quota admission can
/// recognize a forged claim by its name.
pub fn extended_claim_name(pod_name: &str, pod_uid: &str) -> String {
    // As with `generateName`, a base of at most 58 characters and a suffix of 5 give a name of at most 63.
    let base: String = pod_name.chars().chain("-extended-resources-".chars()).take(58).collect();
    let suffix = pod_uid.get(pod_uid.len().saturating_sub(5)..).unwrap_or_default();
    base + suffix
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
