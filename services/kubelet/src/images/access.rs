//! Image pull credential verification (KEP-2535). A pod may use an image that was pulled with a secret only if it has
//! that secret or can pull the image itself. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::config::KubeletConfiguration;
use crate::image_reference::normalize;

/// Selects the local images for which a pod's credentials are verified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum VerificationPolicy {
    Never,
    /// Images pulled by a kubelet, but not preloaded ones.
    #[default]
    Pulled,
    /// All except these names, or prefixes ending in a slash.
    AllBut(Vec<String>),
    Always,
}

impl VerificationPolicy {
    /// Reads the policy from a validated configuration.
    pub fn of(config: &KubeletConfiguration) -> VerificationPolicy {
        match config.options.image_pull_credentials_verification_policy.as_str() {
            "NeverVerify" => VerificationPolicy::Never,
            "NeverVerifyAllowlistedImages" => {
                let list = &config.options.preloaded_images_verification_allowlist;
                VerificationPolicy::AllBut(
                    list.iter().map(|pattern| pattern.trim_end_matches('*').to_owned()).collect(),
                )
            }
            "AlwaysVerify" => VerificationPolicy::Always,
            _ => VerificationPolicy::Pulled,
        }
    }

    pub fn requires_verification(&self, image: &str, pulled: bool) -> bool {
        match self {
            VerificationPolicy::Never => false,
            VerificationPolicy::Pulled => pulled,
            VerificationPolicy::AllBut(list) => {
                let name = normalize(image);
                !list.iter().any(|free| if free.ends_with('/') { name.starts_with(free) } else { name == *free })
            }
            VerificationPolicy::Always => true,
        }
    }
}

/// Identifies a pull secret and the credentials used from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)]
pub struct Secret {
    pub uid: String,
    pub namespace: String,
    pub name: String,
    /// SHA-256 of the credentials.
    pub credential_hash: String,
}

/// The credentials with which an image was pulled under one name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Credentials {
    #[serde(deserialize_with = "or_none", skip_serializing_if = "Vec::is_empty")]
    pub kubernetes_secrets: Vec<Secret>,
    /// Unused here; preserved for upstream's kubelet.
    #[serde(deserialize_with = "or_none", skip_serializing_if = "Vec::is_empty")]
    pub kubernetes_service_accounts: Vec<Value>,
    /// True if the pull needed no pod-specific credentials.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub node_pods_accessible: bool,
}

/// Go serializes a nil slice as null.
fn or_none<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PulledRecord {
    /// Timestamp in RFC 3339 format.
    pub last_updated_time: String,
    /// The runtime's image ID.
    pub image_ref: String,
    /// Keyed by image name without tag or digest.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub credential_mapping: BTreeMap<String, Credentials>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access<'a> {
    /// The pod must authenticate with the registry.
    MustPull,
    /// Any pod may use the image.
    Public,
    /// This secret of the pod grants access.
    ViaSecret(&'a Secret),
}

impl PulledRecord {
    /// Checks a pod's secrets against the record. A secret matches if it holds the same credentials, or is the same
    /// object with rotated credentials.
    pub fn entry<'a>(&self, image: &str, secrets: &'a [Secret]) -> Access<'a> {
        let Some(known) = self.credential_mapping.get(&normalize(image)) else { return Access::MustPull };
        if known.node_pods_accessible {
            return Access::Public;
        }
        let same = |a: &Secret, b: &Secret| (&a.uid, &a.namespace, &a.name) == (&b.uid, &b.namespace, &b.name);
        let good = |own: &&Secret| {
            let hash = &own.credential_hash;
            known.kubernetes_secrets.iter().any(|s| (!hash.is_empty() && s.credential_hash == *hash) || same(s, own))
        };
        secrets.iter().find(good).map_or(Access::MustPull, Access::ViaSecret)
    }

    /// Records the secret used for a pull; `None` opens the image to all pods. Returns true if the record changed.
    pub fn note(&mut self, image: &str, secret: Option<&Secret>) -> bool {
        let known = self.credential_mapping.entry(normalize(image)).or_default();
        if known.node_pods_accessible {
            return false;
        }
        let Some(secret) = secret else {
            *known = Credentials { node_pods_accessible: true, ..Credentials::default() };
            return true;
        };
        let key = |s: &Secret| (s.namespace.clone(), s.name.clone(), s.uid.clone());
        let list = &mut known.kubernetes_secrets;
        match list.binary_search_by_key(&key(secret), key) {
            Ok(at) if list[at] == *secret => return false,
            Ok(at) => list[at] = secret.clone(),
            Err(at) => list.insert(at, secret.clone()),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(name: &str, hash: &str) -> Secret {
        Secret { uid: name.into(), namespace: "n".into(), name: name.into(), credential_hash: hash.into() }
    }

    #[test]
    fn the_policy_selects_images_to_verify() {
        let listed = VerificationPolicy::AllBut(vec!["host.io/free".into(), "docker.io/library/".into()]);
        for (policy, image, pulled, asks) in [
            (&VerificationPolicy::Never, "a", true, false),
            (&VerificationPolicy::Pulled, "a", true, true),
            (&VerificationPolicy::Pulled, "a", false, false),
            (&listed, "host.io/free:v1", true, false),
            (&listed, "host.io/free/more", false, true),
            (&listed, "nginx", false, false),
            (&VerificationPolicy::Always, "a", false, true),
        ] {
            assert_eq!(policy.requires_verification(image, pulled), asks, "{policy:?} {image} {pulled}");
        }
    }

    #[test]
    fn matching_secrets_grant_access() {
        let mut record = PulledRecord::default();
        let own = secret("a", "1");
        let twin = secret("b", "1");
        let renewed = secret("a", "2");
        let other = secret("c", "3");
        assert!(record.note("host.io/x:v1", Some(&own)) && !record.note("host.io/x:v2", Some(&own)));
        for good in [&own, &twin, &renewed] {
            assert_eq!(record.entry("host.io/x", std::slice::from_ref(good)), Access::ViaSecret(good));
        }
        assert_eq!(record.entry("host.io/x", std::slice::from_ref(&other)), Access::MustPull);
        assert_eq!(record.entry("host.io/x", &[]), Access::MustPull);
        assert_eq!(
            record.entry("host.io/y", std::slice::from_ref(&own)),
            Access::MustPull,
            "another name of the same image"
        );
        assert!(record.note("host.io/x", Some(&renewed)) && record.note("host.io/x", Some(&twin)));
        let hashes =
            record.credential_mapping["host.io/x"].kubernetes_secrets.iter().map(|s| s.credential_hash.as_str());
        assert_eq!(hashes.collect::<Vec<_>>(), ["2", "1"]);
        assert!(record.note("host.io/x", None) && !record.note("host.io/x", Some(&other)));
        assert_eq!(record.entry("host.io/x", &[]), Access::Public);
    }
}
