//! `cortenctl images import` streams archives of container images to the machines, for clusters without access to a
//! registry.

use std::path::PathBuf;

use anyhow::Context as _;
use machine_api::v1::{ImageImportRequest, ImageImportResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::archive::Archive;
use crate::Global;
use crate::connect::Client;
use crate::machines::Results;
use crate::output::Rows;
use crate::progress::{self, Progress};

/// How many chunks are read ahead of the upload.
const READ_AHEAD_CHUNKS: usize = 4;

#[derive(Debug, clap::Args)]
pub(super) struct Import {
    /// Tar archives, uncompressed or compressed with gzip, zstd, bzip2, lz4 or xz; - reads standard input
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Name for an image that has no name in its archive, or only a tag
    #[arg(long, alias = "base-name")]
    name: Option<String>,
    /// Do not pin the images or replicate them to other machines; the kubelet may garbage-collect them
    #[arg(long)]
    no_keep: bool,
}

impl Import {
    pub(super) async fn run(&self, global: &Global) -> anyhow::Result<Results<Rows>> {
        // Open the files first, so that a bad file is reported once instead of once for each machine.
        let open = |path: &PathBuf| Archive::open(path).with_context(|| path.display().to_string());
        let archives = self.files.iter().map(open).collect::<anyhow::Result<Vec<_>>>()?;
        let work = async |node: &str, mut client: Client| {
            let mut rows = Rows::new();
            for (path, archive) in self.files.iter().zip(&archives) {
                let label = format!("{node}: importing {}", path.file_name().unwrap_or_default().display());
                let progress = Progress::transfer(&label, Some(archive.size().await?));
                let response =
                    self.send(&mut client, archive, &progress).await.with_context(|| path.display().to_string())?;
                for reason in &response.refused {
                    progress::warn(&format!("{node}: {reason}"));
                }
                rows.extend(response.names.into_iter().map(|name| vec![name]));
            }
            Ok(rows)
        };
        Ok(super::targets(global).await?.run_concurrently(work).await)
    }

    async fn send(
        &self,
        client: &mut Client,
        archive: &Archive,
        progress: &Progress,
    ) -> anyhow::Result<ImageImportResponse> {
        let (sender, receiver) = mpsc::channel(READ_AHEAD_CHUNKS);
        let read_chunks = async move {
            let mut offset = 0;
            loop {
                let bytes = archive.chunk(offset).await?;
                offset += bytes.len() as u64;
                progress.advance(bytes.len());
                let request =
                    ImageImportRequest { bytes, name: self.name.clone().unwrap_or_default(), no_keep: self.no_keep };
                // A closed channel means that the RPC has failed; its error has the reason.
                if request.bytes.is_empty() || sender.send(request).await.is_err() {
                    return Ok::<(), std::io::Error>(());
                }
            }
        };
        let (read_result, response) = tokio::join!(read_chunks, client.image_import(ReceiverStream::new(receiver)));
        read_result?;
        Ok(response?.into_inner())
    }
}
