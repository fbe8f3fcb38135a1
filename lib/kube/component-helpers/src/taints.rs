//! Matches tolerations against the taints of nodes and of devices.

use apimachinery::tree;
use serde_json::Value;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taint {
    pub key: String,
    pub value: String,
    pub effect: String,
}

impl Taint {
    pub fn read(taint: &Value) -> Taint {
        Taint {
            key: tree::str_at(taint, &["key"]).to_owned(),
            value: tree::str_at(taint, &["value"]).to_owned(),
            effect: tree::str_at(taint, &["effect"]).to_owned(),
        }
    }

    /// Returns true if a new pod must tolerate the taint in order to be scheduled. `PreferNoSchedule` is only a
    /// preference.
    #[inline]
    pub fn prevents_scheduling(&self) -> bool {
        self.effect == "NoSchedule" || self.effect == "NoExecute"
    }
}

#[derive(Clone, Debug)]
pub struct Toleration {
    key: String,
    /// True for the operator `Exists`, which matches any value.
    exists: bool,
    value: String,
    effect: String,
}

impl Toleration {
    pub fn read(toleration: &Value) -> Toleration {
        Toleration {
            key: tree::str_at(toleration, &["key"]).to_owned(),
            exists: tree::str_at(toleration, &["operator"]) == "Exists",
            value: tree::str_at(toleration, &["value"]).to_owned(),
            effect: tree::str_at(toleration, &["effect"]).to_owned(),
        }
    }

    /// An empty key matches all keys, and an empty effect matches all effects, as in upstream's `ToleratesTaint`.
    #[inline]
    pub fn tolerates(&self, taint: &Taint) -> bool {
        (self.effect.is_empty() || self.effect == taint.effect)
            && (self.key.is_empty() || self.key == taint.key)
            && (self.exists || self.value == taint.value)
    }
}

/// Returns true if all taints that prevent scheduling are tolerated.
#[inline]
pub fn tolerates_taints(tolerations: &[Toleration], taints: &[Taint]) -> bool {
    let is_tolerated = |taint: &Taint| tolerations.iter().any(|toleration| toleration.tolerates(taint));
    taints.iter().filter(|taint| taint.prevents_scheduling()).all(is_tolerated)
}

/// Matches a Toleration and a Taint in JSON, for callers that gain nothing from keeping the parsed form.
pub fn tolerates(toleration: &Value, taint: &Value) -> bool {
    Toleration::read(toleration).tolerates(&Taint::read(taint))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tolerations() {
        let taint = Taint { key: "k".to_owned(), value: "v".to_owned(), effect: "NoSchedule".to_owned() };
        let cases = [
            (json!({"operator": "Exists"}), true),
            (json!({"key": "k", "operator": "Exists"}), true),
            (json!({"key": "k", "value": "v"}), true),
            (json!({"key": "k", "operator": "Equal", "value": "w"}), false),
            (json!({"key": "k", "operator": "Exists", "effect": "NoExecute"}), false),
            (json!({"key": "other", "operator": "Exists"}), false),
            (json!({"value": "v"}), true),
        ];
        for (toleration, expected) in cases {
            assert_eq!(Toleration::read(&toleration).tolerates(&taint), expected, "{toleration}");
        }
    }
}
