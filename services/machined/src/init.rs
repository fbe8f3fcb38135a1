//! An async client for PID 1's control socket.

use std::path::PathBuf;

use init_api::{Error, Reply, Request, State};
use machine_api::v1::Service;

/// Opens a new connection for each call, so it holds no state.
#[derive(Debug, Clone)]
pub(crate) struct Init {
    socket: PathBuf,
}

impl Init {
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self { socket }
    }

    /// Lists the services in the form of the machine API.
    pub(crate) async fn services(&self) -> Result<Vec<Service>, Error> {
        match self.call(Request::ServiceList).await? {
            Reply::Services(services) => Ok(services.into_iter().map(service).collect()),
            other => Err(self.failure(std::io::Error::other(format!("unexpected reply to ServiceList: {other:?}")))),
        }
    }

    fn failure(&self, source: std::io::Error) -> Error {
        Error::Io { path: self.socket.display().to_string(), source }
    }

    pub(crate) async fn call(&self, request: Request) -> Result<Reply, Error> {
        let socket = self.socket.clone();
        match tokio::task::spawn_blocking(move || init_api::call_at(&socket, &request)).await {
            Ok(result) => result,
            Err(join) => Err(self.failure(std::io::Error::other(join))),
        }
    }
}

fn service(service: init_api::Service) -> Service {
    let state = service.state.name().to_owned();
    let (pid, since_ms, detail) = match service.state {
        State::Running { pid, since_ms } => (pid, since_ms, service.last_exit),
        State::Failed(reason) => (0, 0, reason),
        _ => (0, 0, service.last_exit),
    };
    Service { name: service.name, state, pid, since_ms, restarts: service.restarts, detail }
}
