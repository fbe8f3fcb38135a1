//! Serves the shipped and the imported images to CRI-O; see `images/crio.rs`. Every pod may run these images, so no
//! secret is needed. The rest of containerd's content store is not served.

use std::collections::BTreeSet;

use cri_api::containerd::services::content::v1::content_client::ContentClient;
use cri_api::containerd::services::content::v1::{InfoRequest, ReadContentRequest};
use cri_api::containerd::services::images::v1::GetImageRequest;
use cri_api::containerd::services::images::v1::images_client::ImagesClient;
use cri_api::in_namespace;
use daemon::web::Body;
use futures_util::TryStreamExt as _;
use http::request::Parts;
use http::{Response, StatusCode};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::path::{Kind, Target, is_digest};
use super::{blob, status};
use crate::crio::served_name;
use crate::images::content::REFERS_TO;
use crate::images::name::Reference;
use crate::machine::Machine;

const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// The limit of CRI-O and of most registries.
const MAX_MANIFEST_BYTES: i64 = 4 << 20;

pub(super) async fn serve(machine: &Machine, request: &Parts) -> Response<Body> {
    // CRI-O asks this first, to learn whether it needs credentials.
    if request.uri.path() == "/v2/" {
        return status(StatusCode::OK);
    }
    let Some(target) = Target::parse(&request.uri) else { return status(StatusCode::NOT_FOUND) };
    let names = candidates(&target, &machine.images.offer.borrow().names);
    match locate(&cri_api::connect_unix(machine.paths.containerd()), &target, names).await {
        Ok(Some((digest, media_type))) => blob::serve(machine, request, &digest, &media_type).await,
        Ok(None) => status(StatusCode::NOT_FOUND),
        Err(error) => {
            tracing::info!("failed to look up {}: {}", request.uri.path(), error.message());
            status(StatusCode::SERVICE_UNAVAILABLE)
        }
    }
}

/// Selects the offered names whose images may have the target.
fn candidates(target: &Target, offered: &BTreeSet<String>) -> Vec<String> {
    let fits = |name: Reference| {
        let has_tag = name.tag.is_some_and(|tag| tag == target.reference);
        served_name(&name.repository) == target.repository && (has_tag || is_digest(&target.reference))
    };
    offered.iter().filter(|name| Reference::parse(name).is_ok_and(fits)).cloned().collect()
}

/// Returns the digest and the media type of the target, if it is a part of an image with one of these names. The parts
/// are found through containerd's garbage collection labels.
async fn locate(channel: &Channel, target: &Target, names: Vec<String>) -> Result<Option<(String, String)>, Status> {
    let mut waiting = Vec::new();
    for name in names {
        let record = ImagesClient::new(channel.clone()).get(in_namespace(GetImageRequest { name })).await;
        waiting.extend(unless_missing(record)?.and_then(|record| Some(record.image?.target?.digest)));
    }
    let mut content = ContentClient::new(channel.clone());
    let mut seen = BTreeSet::new();
    while let Some(digest) = waiting.pop() {
        let found = content.info(in_namespace(InfoRequest { digest: digest.clone() })).await;
        let Some(info) = unless_missing(found)?.and_then(|found| found.info) else { continue };
        // A tag stands for the top-level index or manifest, which comes first.
        if is_digest(&target.reference) && target.reference != digest {
            let children = info.labels.into_iter().filter(|(key, _)| key.starts_with(REFERS_TO));
            waiting.extend(children.map(|(_, child)| child).filter(|child| seen.insert(child.clone())));
            continue;
        }
        if target.kind == Kind::Blob || info.size > MAX_MANIFEST_BYTES {
            return Ok(Some((digest, "application/octet-stream".to_owned())));
        }
        let read = in_namespace(ReadContentRequest { digest: digest.clone(), ..ReadContentRequest::default() });
        let document = content.read(read).await?.into_inner().map_ok(|chunk| chunk.data).try_concat().await?;
        return Ok(Some((digest, media_type(&document))));
    }
    Ok(None)
}

fn unless_missing<T>(outcome: Result<tonic::Response<T>, Status>) -> Result<Option<T>, Status> {
    match outcome {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        outcome => Ok(Some(outcome?.into_inner())),
    }
}

/// Returns the media type of an index or a manifest. Those of the OCI need not state it.
fn media_type(document: &[u8]) -> String {
    let document: serde_json::Value = serde_json::from_slice(document).unwrap_or_default();
    let implied = if document["manifests"].is_array() { OCI_INDEX } else { OCI_MANIFEST };
    document["mediaType"].as_str().unwrap_or(implied).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_reaches_only_the_offered_names_of_its_repository() {
        let offered = ["a.io:5000/web:v1", "a.io:5000/web:v2", "b.io/db@sha256:1"].map(String::from).into();
        for (path, expected) in [
            ("/v2/a.io_5000/web/manifests/v1", "a.io:5000/web:v1"),
            ("/v2/a.io_5000/web/manifests/v3", ""),
            ("/v2/a.io_5000/web/blobs/DIGEST", "a.io:5000/web:v1 a.io:5000/web:v2"),
            ("/v2/b.io/db/manifests/DIGEST", "b.io/db@sha256:1"),
            ("/v2/b.io/db/manifests/latest", ""),
            ("/v2/c.io/web/blobs/DIGEST", ""),
        ] {
            let uri = path.replace("DIGEST", &format!("sha256:{}", "0f".repeat(32))).parse().unwrap();
            assert_eq!(candidates(&Target::parse(&uri).unwrap(), &offered).join(" "), expected, "{path}");
        }
    }

    #[test]
    fn a_document_without_a_media_type_is_of_the_oci() {
        for (document, expected) in
            [(r#"{"mediaType": "a/b"}"#, "a/b"), (r#"{"manifests": []}"#, OCI_INDEX), ("{}", OCI_MANIFEST)]
        {
            assert_eq!(media_type(document.as_bytes()), expected);
        }
    }
}
