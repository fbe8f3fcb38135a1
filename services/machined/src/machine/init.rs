//! An async client for PID 1's control socket.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use init_api::{Error, Reply, Request, State};
use linux::process::PidFd;
use machine_api::v1::Service;
use tokio::sync::watch;

/// The timeout for a service to exit. It is longer than the time after which PID 1 sends SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The client. It opens a new connection for each call, so a broken connection affects only one call.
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
            other => Err(self.failure(io::Error::other(format!("unexpected reply to ServiceList: {other:?}")))),
        }
    }

    /// Stops a service and waits for its process to exit.
    ///
    /// # Errors
    /// Fails if PID 1 rejects the request, or if the service does not exit in time. After a timeout, PID 1 is asked to
    /// start the service again.
    pub(crate) async fn stop(&self, name: &str) -> Result<(), Error> {
        self.call(Request::ServiceStop(name.to_owned())).await?;
        let Some(pid) = process_of(&self.call(Request::ServiceList).await?, name) else { return Ok(()) };
        // The service has exited if its PID is gone. The PID could also have been reused before the pidfd was opened,
        // so PID 1 is asked again whether the service still has this PID.
        let Ok(running) = PidFd::open(pid) else { return Ok(()) };
        if process_of(&self.call(Request::ServiceList).await?, name) != Some(pid) {
            return Ok(());
        }
        let Ok(ended) = tokio::time::timeout(STOP_TIMEOUT, daemon::process::ended(&running)).await else {
            self.call(Request::ServiceStart(name.to_owned())).await?;
            return Err(self.failure(io::Error::other(format!("timed out waiting for service {name} to stop"))));
        };
        ended.map_err(|e| self.failure(io::Error::other(format!("process {pid} of service {name}: {e}"))))
    }

    fn failure(&self, source: io::Error) -> Error {
        Error::Io { path: self.socket.display().to_string(), source }
    }

    pub(crate) async fn call(&self, request: Request) -> Result<Reply, Error> {
        let socket = self.socket.clone();
        let ends_boot = matches!(request, Request::Reboot | Request::Shutdown | Request::Reset);
        let called = tokio::task::spawn_blocking(move || init_api::call_at(&socket, &request)).await;
        let reply = called.map_err(|join| self.failure(io::Error::other(join)))??;
        if ends_boot {
            self.is_leaving.send_replace(true);
        }
        Ok(reply)
    }
}

/// Converts a service to the form of the machine API, in which `pid` and `since_ms` are 0 unless it is running.
fn service(service: init_api::Service) -> Service {
    let state = service.state.name().to_owned();
    let (pid, since_ms, detail) = match service.state {
        State::Running { pid, since_ms } => (pid, since_ms, service.last_exit),
        State::Failed(reason) => (0, 0, reason),
        _ => (0, 0, service.last_exit),
    };
    Service { name: service.name, state, pid, since_ms, restarts: service.restarts, detail }
}

/// Returns the PID of a running or stopping service.
fn process_of(reply: &Reply, name: &str) -> Option<i32> {
    let Reply::Services(services) = reply else { return None };
    match services.iter().find(|service| service.name == name)?.state {
        State::Running { pid, .. } | State::Stopping { pid } => i32::try_from(pid).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_is_being_stopped_still_has_its_process() {
        let reply = |state| {
            let service = init_api::Service { name: "store".into(), state, restarts: 0, last_exit: String::new() };
            Reply::Services(vec![service])
        };
        for (state, pid) in [
            (State::Running { pid: 7, since_ms: 0 }, Some(7)),
            (State::Stopping { pid: 7 }, Some(7)),
            (State::Backoff { until_ms: 1 }, None),
            (State::Stopped, None),
            (State::Failed("no file".into()), None),
        ] {
            assert_eq!(process_of(&reply(state.clone()), "store"), pid, "{state:?}");
            assert_eq!(process_of(&reply(state), "kubelet"), None);
        }
    }
}
