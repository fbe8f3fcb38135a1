//! The label of a file that cortenctl reads back: its purpose, its cluster and its age.
//!
//! A label is one line of comment, which earlier versions and other tools skip. It guards against mistakes, not against
//! forgery.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::config::{Config, Role};
use crate::document::Document;
use crate::values;

const PREFIX: &str = "# corten: ";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Purpose {
    Configuration,
    Secrets,
    Rotation,
    Snapshot,
    UpgradeKey,
    Recovery,
}

/// The marks by which a cluster is recognized. None of them is secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterIdentity {
    /// Empty for a file that was made before its cluster had a name, or that serves several.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// A digest of `cluster.ca`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub authority: String,
    /// Digests of the keys that encrypt stored objects. They outlast a rotation of the authorities.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    pub purpose: Purpose,
    pub cluster: ClusterIdentity,
    /// In RFC 3339 format. A configuration has the time of its secrets, so that the same secrets give the same file.
    pub created: String,
    /// For a rotation, the [`Secrets::signers`](crate::Secrets::signers) from which it starts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaces: Vec<String>,
}

/// Returns the first 64 bits of SHA-256, in hexadecimal.
pub(crate) fn digest(bytes: &[u8]) -> String {
    pki::fingerprint(bytes.trim_ascii()).chars().take(16).collect()
}

impl ClusterIdentity {
    /// Takes the Kubernetes CA in PEM, and the fields of an EncryptionConfiguration.
    #[must_use]
    pub fn new(name: &str, ca: &str, encryption: Option<&Value>) -> Self {
        fn items(list: &Value) -> impl Iterator<Item = &Value> {
            list.as_array().into_iter().flatten()
        }
        let resources = encryption.into_iter().flat_map(|all| items(&all["resources"]));
        let providers = resources.flat_map(|resource| items(&resource["providers"])).filter_map(Value::as_object);
        let keys = providers.flat_map(|provider| provider.values()).flat_map(|settings| items(&settings["keys"]));
        let keys = keys.filter_map(|key| Some(digest(key["secret"].as_str()?.as_bytes()))).collect();
        Self { name: name.to_owned(), authority: digest(ca.as_bytes()), keys }
    }

    /// Returns true if the names agree, and the authority or a key.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.name == other.name && (self.authority == other.authority || self.shares_a_key_with(other))
    }

    #[must_use]
    pub fn shares_a_key_with(&self, other: &Self) -> bool {
        self.keys.iter().any(|key| other.keys.contains(key))
    }
}

impl Config {
    #[must_use]
    pub fn cluster_identity(&self) -> ClusterIdentity {
        let encryption = match &self.role {
            Role::ControlPlane(own) => own.api_server.encryption_configuration.as_ref(),
            Role::Worker => None,
        };
        ClusterIdentity::new(&self.cluster.name, &self.cluster.ca_cert, encryption)
    }
}

impl Document {
    /// Reads the identity without validating other fields, which may be those of a later version.
    #[must_use]
    pub fn cluster_identity(&self) -> Option<ClusterIdentity> {
        let cluster = &self.tree()["cluster"];
        let ca = values::certificate(cluster["ca"]["crt"].as_str()?).ok()?;
        Some(ClusterIdentity::new(cluster["name"].as_str()?, &ca, cluster["apiServer"].get("encryptionConfiguration")))
    }
}

impl Label {
    /// The name of the first entry of a snapshot's archive, which holds its label.
    pub const ENTRY: &str = "corten-label";

    #[must_use]
    pub fn new(purpose: Purpose, cluster: ClusterIdentity, created: Timestamp) -> Self {
        Self { purpose, cluster, created: apimachinery::time::rfc3339(created), replaces: Vec::new() }
    }

    /// Finds the label of a text. The files of earlier versions have none.
    #[must_use]
    pub fn find(text: &str) -> Option<Self> {
        text.lines().find_map(|line| serde_json::from_str(line.strip_prefix(PREFIX)?).ok())
    }

    /// Returns `text` with this label as its first line.
    #[must_use]
    pub fn prepend_to(&self, text: &str) -> String {
        format!("{PREFIX}{}\n{text}", serde_json::json!(self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Secrets;
    use crate::tests::documents;

    #[test]
    fn a_label_changes_nothing_for_other_readers() {
        let plain = documents().controlplane;
        let config = crate::parse("c", &plain).unwrap();
        let label = Label::new(Purpose::Configuration, config.cluster_identity(), Timestamp::UNIX_EPOCH);
        let text = label.prepend_to(&plain);
        assert_eq!(crate::parse("c", &text).unwrap(), config);
        assert_eq!(Document::read("c", &text).unwrap().cluster_identity().as_ref(), Some(&label.cluster));
        assert_eq!((Label::find(&text), Label::find(&plain)), (Some(label), None));
    }

    #[test]
    fn a_cluster_is_recognized_after_a_rotation() {
        let identity = |name, ca, key| ClusterIdentity::new(name, ca, Some(&Secrets::encryption_with(&[key; 32])));
        for (name, ca, key, is_same) in
            [("a", "new", 1, true), ("a", "old", 2, true), ("a", "new", 2, false), ("b", "old", 1, false)]
        {
            assert_eq!(identity("a", "old", 1).is_same(&identity(name, ca, key)), is_same, "{name} {ca} {key}");
        }
    }
}
