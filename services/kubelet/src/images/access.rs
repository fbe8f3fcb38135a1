//! Who may use an image that is there (KEP-2535): what was pulled with a secret is for pods that have the secret, or that the
//! registry lets have it too. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::config::KubeletConfiguration;
use crate::image_reference::normal;

/// For which images that are there a pod has to show that it may have them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// For none.
    Never,
    /// For those that a kubelet pulled.
    #[default]
    Pulled,
    /// For all but these: names, or prefixes that end with a slash.
    AllBut(Vec<String>),
    /// For all.
    Always,
}

impl Policy {
    /// The configuration's; `check` has refused other words.
    pub fn of(config: &KubeletConfiguration) -> Policy {
        match config.options.image_pull_credentials_verification_policy.as_str() {
            "NeverVerify" => Policy::Never,
            "NeverVerifyAllowlistedImages" => {
                let list = &config.options.preloaded_images_verification_allowlist;
                Policy::AllBut(list.iter().map(|pattern| pattern.trim_end_matches('*').to_owned()).collect())
            }
            "AlwaysVerify" => Policy::Always,
            _ => Policy::Pulled,
        }
    }

    /// Whether the pod has to, for an image that a kubelet `pulled` or did not.
    pub fn asks(&self, image: &str, pulled: bool) -> bool {
        match self {
            Policy::Never => false,
            Policy::Pulled => pulled,
            Policy::AllBut(list) => {
                let name = normal(image);
                !list.iter().any(|free| if free.ends_with('/') { name.starts_with(free) } else { name == *free })
            }
            Policy::Always => true,
        }
    }
}

/// A secret, and what in it opened a registry.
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

/// With what an image was pulled under one of its names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Credentials {
    /// Secrets of pods.
    #[serde(deserialize_with = "or_none", skip_serializing_if = "Vec::is_empty")]
    pub kubernetes_secrets: Vec<Secret>,
    /// Service accounts: kept for an upstream kubelet.
    #[serde(deserialize_with = "or_none", skip_serializing_if = "Vec::is_empty")]
    pub kubernetes_service_accounts: Vec<Value>,
    /// Nothing that only some pods have.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub node_pods_accessible: bool,
}

/// Go writes an empty list as null.
fn or_none<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// What is remembered of a pulled image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Record {
    /// RFC 3339.
    pub last_updated_time: String,
    /// The runtime's id of the image.
    pub image_ref: String,
    /// By name without tag and digest.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub credential_mapping: BTreeMap<String, Credentials>,
}

/// Whether the record lets a pod in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    /// Only the registry can tell.
    Closed,
    /// Everybody may come in.
    Free,
    /// This secret of the pod opens it.
    With(&'a Secret),
}

impl Record {
    /// Judges a pod that has these secrets for the image's registry. A secret is good if it holds the credentials with which
    /// the image was pulled, or if it is the same that was used then: its owner has renewed them.
    pub fn entry<'a>(&self, image: &str, secrets: &'a [Secret]) -> Entry<'a> {
        let Some(known) = self.credential_mapping.get(&normal(image)) else { return Entry::Closed };
        if known.node_pods_accessible {
            return Entry::Free;
        }
        let same = |a: &Secret, b: &Secret| (&a.uid, &a.namespace, &a.name) == (&b.uid, &b.namespace, &b.name);
        let good = |own: &&Secret| {
            let hash = &own.credential_hash;
            known.kubernetes_secrets.iter().any(|s| (!hash.is_empty() && s.credential_hash == *hash) || same(s, own))
        };
        secrets.iter().find(good).map_or(Entry::Closed, Entry::With)
    }

    /// Notes what the image was pulled with, nothing being anybody's right; says whether that was news.
    pub fn note(&mut self, image: &str, secret: Option<&Secret>) -> bool {
        let known = self.credential_mapping.entry(normal(image)).or_default();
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
    use crate::image_reference::check_pattern;

    fn secret(name: &str, hash: &str) -> Secret {
        Secret { uid: name.into(), namespace: "n".into(), name: name.into(), credential_hash: hash.into() }
    }

    #[test]
    fn the_policy_says_who_is_asked() {
        let listed = Policy::AllBut(vec!["host.io/free".into(), "docker.io/library/".into()]);
        for (policy, image, pulled, asks) in [
            (&Policy::Never, "a", true, false),
            (&Policy::Pulled, "a", true, true),
            (&Policy::Pulled, "a", false, false),
            (&listed, "host.io/free:v1", true, false),
            (&listed, "host.io/free/more", false, true),
            (&listed, "nginx", false, false),
            (&Policy::Always, "a", false, true),
        ] {
            assert_eq!(policy.asks(image, pulled), asks, "{policy:?} {image} {pulled}");
        }
    }

    #[test]
    fn patterns_are_full_names_or_end_with_a_star() {
        for good in ["host.io/a", "host.io/*", "docker.io/library/nginx"] {
            assert_eq!(check_pattern(good), Ok(()), "{good}");
        }
        for wrong in ["", "/*", "*", "host.io/a*", "host.*/a/*", "nginx", "host.io/a:v1", "host.io/a@sha256:00"] {
            assert!(check_pattern(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_image_opens_for_those_who_pulled_it_and_their_like() {
        let mut record = Record::default();
        let (own, twin, renewed, other) = (secret("a", "1"), secret("b", "1"), secret("a", "2"), secret("c", "3"));
        assert!(record.note("host.io/x:v1", Some(&own)) && !record.note("host.io/x:v2", Some(&own)));
        for good in [&own, &twin, &renewed] {
            assert_eq!(record.entry("host.io/x", std::slice::from_ref(good)), Entry::With(good));
        }
        assert_eq!(record.entry("host.io/x", std::slice::from_ref(&other)), Entry::Closed);
        assert_eq!(record.entry("host.io/x", &[]), Entry::Closed);
        assert_eq!(
            record.entry("host.io/y", std::slice::from_ref(&own)),
            Entry::Closed,
            "another name of the same image"
        );
        assert!(record.note("host.io/x", Some(&renewed)) && record.note("host.io/x", Some(&twin)));
        let hashes =
            record.credential_mapping["host.io/x"].kubernetes_secrets.iter().map(|s| s.credential_hash.as_str());
        assert_eq!(hashes.collect::<Vec<_>>(), ["2", "1"]);
        assert!(record.note("host.io/x", None) && !record.note("host.io/x", Some(&other)));
        assert_eq!(record.entry("host.io/x", &[]), Entry::Free);
    }
}
