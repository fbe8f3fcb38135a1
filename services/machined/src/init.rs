//! An async client for PID 1's control socket.

use std::path::PathBuf;

use init_api::{Error, Reply, Request, State};
use machine_api::v1::Service;
use tokio::sync::watch;

/// Opens a new connection for each call, so that no failure outlasts one.
#[derive(Debug, Clone)]
pub(crate) struct Init {
    socket: PathBuf,
    /// True once PID 1 has accepted a request that ends this boot.
    pub(crate) is_leaving: watch::Sender<bool>,
}

impl Init {
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self { socket, is_leaving: watch::Sender::new(false) }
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
        let ends_boot = matches!(request, Request::Reboot | Request::Shutdown | Request::Reset);
        let called = tokio::task::spawn_blocking(move || init_api::call_at(&socket, &request)).await;
        let reply = called.map_err(|join| self.failure(std::io::Error::other(join)))??;
        if ends_boot {
            self.is_leaving.send_replace(true);
        }
        Ok(reply)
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
