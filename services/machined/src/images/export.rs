//! Serves the RPC ImageExport, which streams an imported image from containerd to another machine. The stream is an OCI
//! archive without image names.

use std::collections::BTreeSet;

use cri_api::containerd::services::content::v1::content_client::ContentClient;
use cri_api::containerd::services::content::v1::{Info, InfoRequest, ReadContentRequest};
use cri_api::in_namespace;
use daemon::task;
use machine_api::v1::Data;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::content::{REFERS_TO, blob_path};
use crate::machine::Machine;

/// The block size of a tar file, in bytes.
const BLOCK_BYTES: u64 = 512;

/// Starts to stream the image with this digest. Only images in the catalog of imported images are served, because an
/// image that a pod has pulled with its Secret must not reach other machines unless peers are enabled.
///
/// # Errors
/// `NotFound` if the catalog lacks the digest. Later errors are in the stream.
pub(crate) fn export(machine: &Machine, digest: &str) -> Result<ReceiverStream<Result<Data, Status>>, Status> {
    let entry = machine.images.catalog.borrow().images.values().find(|entry| entry.digest == digest).cloned();
    let entry = entry.ok_or_else(|| Status::not_found(format!("no imported image has the digest {digest:?}")))?;
    Ok(archive(machine, entry.digest, entry.media_type))
}

/// Starts to stream the image whose index or manifest has this digest and media type.
pub(super) fn archive(machine: &Machine, digest: String, media_type: String) -> ReceiverStream<Result<Data, Status>> {
    let content = ContentClient::new(cri_api::connect_unix(machine.paths.containerd()));
    let (sender, receiver) = mpsc::channel(2);
    tokio::spawn(task::isolated(async move {
        let tar = Tar(sender);
        if let Err(status) = write(content, &digest, &media_type, &tar).await {
            // Sending fails only if the client has disconnected.
            let _ = tar.0.send(Err(status)).await;
        }
    }));
    ReceiverStream::new(receiver)
}

/// Lists the blobs of an image that containerd has, beginning with its index or manifest, `target`. They are found
/// through containerd's garbage collection labels.
pub(super) async fn blobs(content: &mut ContentClient<Channel>, target: &str) -> Result<Vec<Info>, Status> {
    let mut seen = BTreeSet::from([target.to_owned()]);
    let mut waiting = vec![target.to_owned()];
    let mut blobs = Vec::new();
    while let Some(digest) = waiting.pop() {
        let info = match content.info(in_namespace(InfoRequest { digest: digest.clone() })).await {
            // An index may list platforms that were never imported or pulled.
            Err(status) if status.code() == Code::NotFound && digest != target => continue,
            found => found?.into_inner().info.unwrap_or_default(),
        };
        let children = info.labels.iter().filter(|(key, _)| key.starts_with(REFERS_TO)).map(|(_, child)| child.clone());
        waiting.extend(children.filter(|child| seen.insert(child.clone())));
        blobs.push(info);
    }
    Ok(blobs)
}

/// Writes the image's blobs, and then the index.
async fn write(mut content: ContentClient<Channel>, target: &str, media_type: &str, tar: &Tar) -> Result<(), Status> {
    let mut manifests = Vec::new();
    for Info { digest, size, .. } in blobs(&mut content, target).await? {
        let size = size.unsigned_abs();
        if digest == target {
            manifests.push(json!({"mediaType": media_type, "digest": digest, "size": size}));
        }
        tar.begin(&blob_path(&digest), size).await?;
        let request = ReadContentRequest { digest, ..ReadContentRequest::default() };
        let mut chunks = content.read(in_namespace(request)).await?.into_inner();
        while let Some(chunk) = chunks.message().await? {
            tar.send(chunk.data).await?;
        }
        tar.pad(size).await?;
    }
    let index = json!({"schemaVersion": 2, "manifests": manifests}).to_string();
    for (name, text) in [("index.json", index.as_str()), ("oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#)] {
        tar.begin(name, text.len() as u64).await?;
        tar.send(text.into()).await?;
        tar.pad(text.len() as u64).await?;
    }
    // A tar file ends with two blocks of zeros.
    tar.send(vec![0; 2 * BLOCK_BYTES as usize]).await
}

/// Writes a tar file to the response stream. The builder of the crate `tar` is synchronous, and would block a thread
/// for as long as the client takes to read.
struct Tar(mpsc::Sender<Result<Data, Status>>);

impl Tar {
    async fn begin(&self, name: &str, size: u64) -> Result<(), Status> {
        let mut header = tar::Header::new_gnu();
        header.set_path(name)?;
        header.set_mode(0o644);
        header.set_size(size);
        header.set_cksum();
        self.send(header.as_bytes().to_vec()).await
    }

    async fn pad(&self, size: u64) -> Result<(), Status> {
        self.send(vec![0; (size.next_multiple_of(BLOCK_BYTES) - size) as usize]).await
    }

    async fn send(&self, bytes: Vec<u8>) -> Result<(), Status> {
        self.0.send(Ok(Data { bytes })).await.map_err(|_| Status::cancelled("the client has disconnected"))
    }
}
