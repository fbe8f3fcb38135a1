//! The recovery file, which is all that the owner of a cluster must keep outside the bucket in order to restore it.

use config_backup::PrivateKey;
use serde_json::json;
use storage_api::Bucket;

use crate::document::{Document, to_yaml};
use crate::problem::Problems;
use crate::reader::Map;
use crate::{snapshots, values};

/// The content of a recovery file.
pub struct RecoveryFile {
    /// The value of `cluster.name`.
    pub cluster: String,
    /// Opens the backups of the machines' configurations.
    pub key: PrivateKey,
    /// The bucket with the snapshots and those backups. The file has it in the form of `cluster.snapshots.s3`.
    pub s3: Bucket,
}

impl RecoveryFile {
    /// Parses a recovery file. `file` is only used in error messages.
    ///
    /// # Errors
    /// The text is not YAML, or a field is unknown, missing or invalid.
    pub fn parse(file: &str, text: &str) -> Result<Self, Problems> {
        Document::read(file, text)?.validate(read)
    }

    /// Returns the text of a recovery file for the cluster of a control plane, or `None` if its configuration has no
    /// `cluster.snapshots.s3`.
    #[must_use]
    pub fn render(control_plane: &Document, key: &PrivateKey) -> Option<String> {
        let cluster = &control_plane.tree()["cluster"];
        let s3 = cluster["snapshots"]["s3"].as_object()?;
        Some(to_yaml(&json!({"cluster": cluster["name"], "key": key.expose(), "s3": s3})))
    }
}

fn read(map: Map<'_>) -> Option<RecoveryFile> {
    let cluster = map.required("cluster").and_then(|f| f.parse(values::dns_name));
    let private_key = |text: &str| text.parse::<PrivateKey>().map_err(|error| error.to_string().into());
    let key = map.required("key").and_then(|f| f.parse_secret(private_key));
    let s3 = map.required("s3").and_then(|f| snapshots::bucket(f.map()));
    map.finish();
    Some(RecoveryFile { cluster: cluster?, key: key?, s3: s3? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_field_and_never_shows_the_key() {
        let s3 = "{endpoint: 'https://s3.example', bucket: b, prefix: p, accessKey: a, secretKey: s}";
        let config = Document::read("config", &format!("cluster: {{name: demo, snapshots: {{s3: {s3}}}}}")).unwrap();
        let key = PrivateKey::generate();
        let text = RecoveryFile::render(&config, &key).unwrap();
        let file = RecoveryFile::parse("recovery.yaml", &text).unwrap();
        assert_eq!((file.cluster.as_str(), file.s3.prefix.as_str(), file.key.expose()), ("demo", "p/", key.expose()));

        let shortened = &key.expose()[..60];
        for (wrong, field) in
            [(text.replace(&key.expose(), shortened), "key"), (text.replace("bucket:", "x:"), "bucket")]
        {
            let problems = RecoveryFile::parse("recovery.yaml", &wrong).err().unwrap().to_string();
            assert!(problems.contains(field) && !problems.contains(shortened), "{problems}");
        }
    }
}
