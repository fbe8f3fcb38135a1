//! image import: container images without a registry.

use std::path::PathBuf;

use anyhow::Context as _;
use machine_api::v1::Data;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::Global;
use crate::connect::Client;
use crate::machines::Machines;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Image {
    /// Import the images of an archive (OCI layout or docker-save)
    Import {
        /// Path to the tar archive
        file: PathBuf,
    },
}

pub(crate) async fn run(Image::Import { file }: Image, global: &Global) -> anyhow::Result<()> {
    let open = async || tokio::fs::File::open(&file).await.with_context(|| file.display().to_string());
    // Report a missing file once, not as a failure of each machine.
    open().await?;
    let machines = Machines::find(global).await?;
    machines.require_complete()?;
    let work = async |node: &str, client: Client| {
        for name in send(client, open().await?).await? {
            println!("{node}: {name}");
        }
        Ok(())
    };
    machines.each(work).await.1
}

async fn send(mut client: Client, mut archive: tokio::fs::File) -> anyhow::Result<Vec<String>> {
    let (sender, receiver) = mpsc::channel(4);
    let feeding = async move {
        loop {
            let mut bytes = vec![0; machine_api::CHUNK];
            let n = archive.read(&mut bytes).await?;
            bytes.truncate(n);
            // A closed channel means that the RPC has failed; its error has the reason.
            if n == 0 || sender.send(Data { bytes }).await.is_err() {
                return Ok::<(), std::io::Error>(());
            }
        }
    };
    let (fed, response) = tokio::join!(feeding, client.image_import(ReceiverStream::new(receiver)));
    let names = response?.into_inner().names;
    fed?;
    Ok(names)
}
