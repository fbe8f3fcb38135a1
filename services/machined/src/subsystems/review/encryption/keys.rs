//! Works out which keys of a Kubernetes EncryptionConfiguration read and write each resource, and which of them a new
//! configuration would drop.

use apimachinery::tree::items;
use serde_json::Value;

const ENCRYPTED: &str = "k8s:enc:";

/// A way to read and write stored values.
#[derive(Clone, PartialEq)]
pub(super) enum Key<'a> {
    /// The provider `identity`, which stores values unencrypted.
    Identity,
    /// A key of an encrypting provider. For a KMS plugin, `secret` is null.
    Named { provider: &'a str, name: &'a str, secret: &'a Value },
}

impl Key<'_> {
    /// Returns true if a stored value was written with this key, going by the prefix that Kubernetes gives such values.
    pub(super) fn has_written(&self, value: &[u8]) -> bool {
        let Self::Named { provider, name, .. } = self else { return !value.starts_with(ENCRYPTED.as_bytes()) };
        let version = if *provider == "kms" { "v2" } else { "v1" };
        value.starts_with(format!("{ENCRYPTED}{provider}:{version}:{name}:").as_bytes())
    }
}

impl std::fmt::Display for Key<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Identity => f.write_str("the provider identity"),
            Self::Named { name, .. } => write!(f, "the key {name}"),
        }
    }
}

/// Lists the resources that a configuration names, such as `secrets` or `*.apps`.
pub(super) fn resources(config: &Value) -> Vec<&str> {
    items(config, &["resources"])
        .iter()
        .flat_map(|rule| items(rule, &["resources"]))
        .filter_map(Value::as_str)
        .collect()
}

/// Returns true if a pattern such as `*.apps` includes a resource, which is written as `plural.group`.
fn covers(pattern: &str, resource: &str) -> bool {
    let (pattern_plural, pattern_group) = pattern.split_once('.').unwrap_or((pattern, ""));
    let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
    (pattern_plural == "*" || pattern_plural == plural) && (pattern_group == "*" || pattern_group == group)
}

/// Lists the keys that can decrypt a resource. The first key is also used to encrypt it.
pub(super) fn of<'a>(config: &'a Value, resource: &str) -> Vec<Key<'a>> {
    let applies = |rule: &&Value| {
        items(rule, &["resources"]).iter().filter_map(Value::as_str).any(|pattern| covers(pattern, resource))
    };
    let Some(rule) = items(config, &["resources"]).iter().find(applies) else { return vec![Key::Identity] };
    let mut keys = Vec::new();
    for (provider, settings) in items(rule, &["providers"]).iter().filter_map(Value::as_object).flatten() {
        if provider == "identity" {
            keys.push(Key::Identity);
        }
        // Most providers list their named keys under `keys`. A KMS provider has no such list and has a `name` directly
        // in its settings, so the settings themselves are examined as one more key.
        for key in items(settings, &["keys"]).iter().chain([settings]) {
            if let Some(name) = key["name"].as_str() {
                keys.push(Key::Named { provider, name, secret: &key["secret"] });
            }
        }
    }
    keys
}

/// Lists the keys that can decrypt a resource in the `old` configuration, but not in the `new` one.
pub(super) fn lost<'a>(old: &'a Value, new: &'a Value, resource: &str) -> Vec<Key<'a>> {
    let kept = of(new, resource);
    of(old, resource).into_iter().filter(|key| !kept.contains(key)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_key_is_lost_if_its_name_secret_provider_or_resource_changes() {
        let config = |resource: &str, provider: &str, name: &str, secret: &str| {
            let providers = json!([{provider: {"keys": [{"name": name, "secret": secret}]}}]);
            json!({"resources": [{"resources": [resource], "providers": providers}]})
        };
        let old = config("secrets", "aesgcm", "a", "1");
        for (new, is_lost) in [
            // `*.` means all resources of the core group, so Secrets are still covered.
            (config("*.", "aesgcm", "a", "1"), false),
            // These two patterns do not cover Secrets.
            (config("*.apps", "aesgcm", "a", "1"), true),
            (config("secret", "aesgcm", "a", "1"), true),
            // These three rows change the provider, the key's name and the key's secret, in this order.
            (config("secrets", "aescbc", "a", "1"), true),
            (config("secrets", "aesgcm", "b", "1"), true),
            (config("secrets", "aesgcm", "a", "2"), true),
            // Encryption is no longer configured.
            (Value::Null, true),
        ] {
            // `secrets.` is `plural.group` with the empty name of the core group.
            let lost = lost(&old, &new, "secrets.");
            assert_eq!(lost.iter().any(|key| key.has_written(b"k8s:enc:aesgcm:v1:a:x")), is_lost, "{new}");
        }
        // Enabling encryption drops the provider `identity`. Unencrypted protobuf values start with `k8s\0`.
        assert!(lost(&Value::Null, &old, "secrets")[0].has_written(b"k8s\0"));
    }
}
