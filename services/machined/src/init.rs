//! An async client for PID 1's control socket.

use std::path::PathBuf;

use init_api::{Error, Reply, Request};

/// Opens a new connection for each call, so it holds no state.
#[derive(Debug, Clone)]
pub(crate) struct Init {
    socket: PathBuf,
}

impl Init {
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self { socket }
    }

    pub(crate) async fn call(&self, request: Request) -> Result<Reply, Error> {
        let socket = self.socket.clone();
        match tokio::task::spawn_blocking(move || init_api::call_at(&socket, &request)).await {
            Ok(result) => result,
            Err(join) => {
                Err(Error::Io { path: self.socket.display().to_string(), source: std::io::Error::other(join) })
            }
        }
    }
}
