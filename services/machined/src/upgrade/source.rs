//! Downloads an OS image from a client's stream, from an HTTP server, or from a registry through containerd.
//!
//! Each image comes with a release manifest, which the `from_*` functions return as text together with the download.

use std::io::{self, BufRead as _, BufReader, Cursor, Read, Write};
use std::time::Duration;

use cri_api::containerd::services::content::v1::ReadContentRequest;
use cri_api::containerd::services::content::v1::content_client::ContentClient;
use cri_api::containerd::services::images::v1::GetImageRequest;
use cri_api::containerd::services::images::v1::images_client::ImagesClient;
use cri_api::in_namespace;
use daemon::Failure;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use release::{MANIFEST_SUFFIX, MAX_MANIFEST_BYTES, OCI_LABEL};
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::host::web::{self, Chunks, collect};
use crate::machine::Machine;

/// How long a source may send nothing. It is short because a download blocks all other work on the disks.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);
const MAX_JSON_BYTES: usize = 1 << 20;
/// The first byte of a gzip stream.
const GZIP_MAGIC: u8 = 0x1F;

/// A blocking reader for an image that is being downloaded. It must not be read on a worker thread of the runtime.
pub(crate) struct Download {
    runtime: Handle,
    chunks: Chunks,
    current: Cursor<Vec<u8>>,
    /// True if the image is the first file in a layer of an OCI image.
    is_layer: bool,
}

impl Download {
    pub(crate) fn new(chunks: impl Stream<Item = io::Result<Vec<u8>>> + Send + 'static) -> Self {
        Self { runtime: Handle::current(), chunks: chunks.fuse().boxed(), current: Cursor::default(), is_layer: false }
    }

    /// Copies the image to `file`. It copies up to `size + 1` bytes, so that the caller can detect an oversized image.
    pub(crate) fn copy_to(self, file: &mut impl Write, size: u64) -> io::Result<()> {
        let is_layer = self.is_layer;
        let mut reader = BufReader::with_capacity(machine_api::CHUNK, self);
        if !is_layer {
            return io::copy(&mut reader.take(size + 1), file).map(drop);
        }
        // The layer may be a plain or a gzipped tar archive, because tools that push an image compress its layers.
        let is_gzip = reader.fill_buf()?.first() == Some(&GZIP_MAGIC);
        let layer: Box<dyn Read> =
            if is_gzip { Box::new(flate2::bufread::MultiGzDecoder::new(reader)) } else { Box::new(reader) };
        let mut archive = tar::Archive::new(layer);
        // Use raw mode, because the tar crate would otherwise read an extended header of any size into memory.
        let mut entries = archive.entries()?.raw(true);
        // Stop at the first regular file, or at the first error.
        let entry = entries.find(|entry| match entry {
            Ok(entry) => entry.header().entry_type().is_file(),
            Err(_) => true,
        });
        let image = entry.ok_or_else(|| io::Error::other("the layer has no file"))??;
        io::copy(&mut image.take(size + 1), file).map(drop)
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.fill_buf()?.is_empty() {
            match self.runtime.block_on(async { timeout(STALL_TIMEOUT, self.chunks.next()).await })? {
                Some(chunk) => self.current = Cursor::new(chunk?),
                None => return Ok(0),
            }
        }
        self.current.read(buffer)
    }
}

/// Fetches the manifest beside the image at this URL, and starts to download the image.
///
/// # Errors
/// The URL is invalid, a request fails or stalls, or the manifest is too large.
pub(crate) async fn from_url(machine: &Machine, url: &str) -> Result<(String, Download), Failure> {
    let verify_certificate = true;
    let manifest = async {
        let url = format!("{url}{MANIFEST_SUFFIX}").parse()?;
        let body = web::get(&machine.paths, &url, verify_certificate).await?;
        Ok::<_, Failure>(String::from_utf8(collect(body, MAX_MANIFEST_BYTES).await?)?)
    };
    let manifest =
        timeout(STALL_TIMEOUT, manifest).await?.map_err(|e| format!("its manifest: {}", daemon::chain(&*e)))?;
    let url = url.parse()?;
    Ok((manifest, Download::new(timeout(STALL_TIMEOUT, web::get(&machine.paths, &url, verify_certificate)).await??)))
}

/// Has the container runtime pull an image, with the machine's registry settings.
pub(crate) async fn from_registry(machine: &Machine, reference: &str) -> Result<(String, Download), Failure> {
    let _guard = machine.images.downloads.read().await;
    let pulled = timeout(PULL_TIMEOUT, crate::images::pull_content(machine, reference)).await?;
    from_runtime(machine, &pulled.map_err(|status| format!("the container runtime: {}", status.message()))?).await
}

/// Reads the release manifest from a label of a container image, and starts to read the image's last layer. `id` is
/// the digest of the image's configuration.
async fn from_runtime(machine: &Machine, id: &str) -> Result<(String, Download), Failure> {
    let channel = cri_api::connect_unix(machine.paths.containerd());
    let config = json(&channel, id).await?;
    let manifest = config["config"]["Labels"][OCI_LABEL].as_str();
    let manifest = manifest.ok_or("it has no manifest; make the image with `cortenctl gen manifest --oci`")?;
    let request = in_namespace(GetImageRequest { name: id.to_owned() });
    let image = ImagesClient::new(channel.clone()).get(request).await?.into_inner().image;
    let target = image.and_then(|image| image.target).ok_or("the container runtime no longer has the image")?;
    let layers = json(&channel, &target.digest).await?["layers"].take();
    let layer = layers.as_array().and_then(|layers| layers.last()?["digest"].as_str());
    // A multi-platform index lists other images instead of layers.
    let layer = layer.ok_or("it is a multi-platform index; name the image for this machine's board")?;
    Ok((manifest.to_owned(), Download { is_layer: true, ..Download::new(blob(&channel, layer).await?) }))
}

/// Streams a blob from containerd's content store.
async fn blob(channel: &Channel, digest: &str) -> Result<Chunks, Failure> {
    // A size of 0 requests the whole blob.
    let request = in_namespace(ReadContentRequest { digest: digest.to_owned(), offset: 0, size: 0 });
    let responses = ContentClient::new(channel.clone()).read(request).await?.into_inner();
    Ok(responses.map_ok(|response| response.data).map_err(io::Error::other).boxed())
}

async fn json(channel: &Channel, digest: &str) -> Result<Value, Failure> {
    let chunks = blob(channel, digest).await?;
    Ok(serde_json::from_slice(&collect(chunks, MAX_JSON_BYTES).await?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_image_is_copied_from_a_stream_or_a_layer_up_to_its_size() {
        const SIZE: u64 = "the image".len() as u64;
        let mut header = tar::Header::new_ustar();
        let mut builder = tar::Builder::new(Vec::new());
        header.set_size(SIZE);
        builder.append_data(&mut header, "corten.efi", &b"the image"[..]).unwrap();
        let layer = builder.into_inner().unwrap();
        let mut compressed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        compressed.write_all(&layer).unwrap();
        for (bytes, is_layer, want) in [
            (b"the image".to_vec(), false, "the image"),
            // An oversized image is cut off one byte after the expected size.
            (b"the image, and no end".to_vec(), false, "the image,"),
            (layer, true, "the image"),
            (compressed.finish().unwrap(), true, "the image"),
        ] {
            // Deliver small chunks with empty ones in between, which must not be mistaken for the end.
            let chunks: Vec<_> = bytes.chunks(4).flat_map(|chunk| [Ok(Vec::new()), Ok(chunk.to_vec())]).collect();
            let download = Download { is_layer, ..Download::new(futures_util::stream::iter(chunks)) };
            let copy = tokio::task::spawn_blocking(move || {
                let mut file = Vec::new();
                download.copy_to(&mut file, SIZE).map(|()| file)
            });
            assert_eq!(copy.await.unwrap().unwrap(), want.as_bytes());
        }
    }
}
