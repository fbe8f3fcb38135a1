//! ImageImport: spools the archive to disk first, because importing needs random access.

use std::path::PathBuf;

use machine_api::v1::{Data, ImageImportResponse};
use tokio::io::AsyncWriteExt as _;
use tonic::{Status, Streaming};

use crate::images;
use crate::machine::Machine;

/// A file that is removed on drop.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

pub(super) async fn call(machine: &Machine, mut chunks: Streaming<Data>) -> Result<ImageImportResponse, Status> {
    let dir = machine.paths.at("/var/tmp");
    let file = Temporary(dir.join(format!("import-{:016x}.tar", rand::random::<u64>())));
    let failed = |e: std::io::Error| Status::internal(format!("{}: {e}", file.0.display()));
    tokio::fs::create_dir_all(&dir).await.map_err(failed)?;
    let mut out = tokio::fs::File::create(&file.0).await.map_err(failed)?;
    while let Some(chunk) = chunks.message().await? {
        out.write_all(&chunk.bytes).await.map_err(failed)?;
    }
    out.flush().await.map_err(failed)?;
    drop(out);
    match images::import(&machine.paths.containerd(), file.0.clone(), false).await {
        Ok(names) => Ok(ImageImportResponse { names }),
        Err(error @ images::ImportError::Format(_)) => Err(Status::invalid_argument(error.to_string())),
        Err(error) => Err(Status::unavailable(error.to_string())),
    }
}
