//! Records with which credentials an image was pulled, so that the same credentials get it while its registry is down.
//!
//! A *grant* is a slow hash of the credentials, salted with the repository. Grants go only to the control plane, and
//! never to a peer. They are stored in a label of the image's index or manifest, and so disappear with the image.

use std::num::NonZeroU32;

use aws_lc_rs::pbkdf2::{self, PBKDF2_HMAC_SHA256};
use cri_api::containerd::services::content::v1::content_client::ContentClient;
use cri_api::containerd::services::content::v1::{Info, InfoRequest, UpdateRequest};
use cri_api::containerd::services::images::v1::GetImageRequest;
use cri_api::containerd::services::images::v1::images_client::ImagesClient;
use cri_api::in_namespace;
use cri_api::v1::AuthConfig;
use prost_types::FieldMask;
use tonic::Status;

use crate::machine::Machine;
use crate::machine::tracker::MAX_GRANTS;

const LABEL: &str = "corten.dev/grants";
/// Makes each guess at a password expensive for a node that asks the tracker.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(100_000).unwrap();

/// Returns the grant for a pull from the repository with these credentials, or without any.
pub(super) async fn derive(repository: &str, auth: Option<&AuthConfig>) -> String {
    let AuthConfig { username, password, auth, identity_token, registry_token, .. } = auth.cloned().unwrap_or_default();
    let fields = [username, password, auth, identity_token, registry_token];
    // An anonymous pull has nothing to hide.
    let iterations = if fields.iter().all(String::is_empty) { NonZeroU32::MIN } else { ITERATIONS };
    let (salt, secret) = (format!("{LABEL} {repository}"), serde_json::json!(fields).to_string());
    let hash = move || {
        let mut grant = [0; 16];
        pbkdf2::derive(PBKDF2_HMAC_SHA256, iterations, salt.as_bytes(), secret.as_bytes(), &mut grant);
        hex::encode(grant)
    };
    daemon::task::blocking(hash).await
}

/// Lists the grants of an index or a manifest, the most recently used first.
pub(super) fn recorded(info: &Info) -> Vec<String> {
    info.labels.get(LABEL).into_iter().flat_map(|list| list.split_whitespace()).map(str::to_owned).collect()
}

/// Adds a grant to the image of this name. The next refresh of the inventory picks it up.
pub(super) async fn record(machine: &Machine, name: &str, grant: String) -> Result<(), Status> {
    let mut scanned = machine.peers.scanned.lock().await;
    let channel = cri_api::connect_unix(machine.paths.containerd());
    let request = in_namespace(GetImageRequest { name: name.to_owned() });
    let image = ImagesClient::new(channel.clone()).get(request).await?.into_inner().image;
    let digest = image.and_then(|image| image.target).unwrap_or_default().digest;
    scanned.remove(&digest);
    let mut content = ContentClient::new(channel);
    let info = content.info(in_namespace(InfoRequest { digest: digest.clone() })).await?.into_inner().info;
    let old = recorded(&info.unwrap_or_default());
    if old.first() == Some(&grant) {
        return Ok(());
    }
    let others = old.iter().filter(|other| **other != grant);
    let list = Vec::from_iter([&grant].into_iter().chain(others).take(MAX_GRANTS).cloned()).join(" ");
    let info = Some(Info { digest, labels: [(LABEL.to_owned(), list)].into(), ..Info::default() });
    let update_mask = Some(FieldMask { paths: vec![format!("labels.{LABEL}")] });
    content.update(in_namespace(UpdateRequest { info, update_mask })).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[tokio::test]
    async fn a_grant_depends_only_on_the_repository_and_the_credentials() {
        let login = |username: &str, password: &str, server: &str| AuthConfig {
            username: username.into(),
            password: password.into(),
            server_address: server.into(),
            ..AuthConfig::default()
        };
        let grants = [
            derive("a.io/web", Some(&login("u", "pw", ""))).await,
            derive("a.io/web", Some(&login("up", "w", ""))).await,
            derive("a.io/db", Some(&login("u", "pw", ""))).await,
            derive("a.io/web", None).await,
            derive("a.io/db", None).await,
        ];
        assert_eq!(BTreeSet::from_iter(&grants).len(), grants.len());
        assert_eq!(derive("a.io/web", Some(&login("u", "pw", "https://a.io"))).await, grants[0]);
        assert_eq!(derive("a.io/web", Some(&login("", "", "https://a.io"))).await, grants[3]);
    }
}
