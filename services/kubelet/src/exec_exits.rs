//! Recovers the exit code of a probe or hook that leaves a child behind.
//!
//! The child holds the command's output open. containerd waits for `drain_exec_sync_io_timeout`, and then answers with
//! an error in place of the exit code. But that error names the process, and containerd's own events have told how it
//! ended.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cri_api::containerd::services::events::v1::events_client::EventsClient;
use cri_api::containerd::services::events::v1::{SubscribeRequest, TaskExit};
use daemon::backoff::Backoff;
use parking_lot::Mutex;
use prost::Message as _;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Much longer than containerd waits for the output.
const RETENTION: Duration = Duration::from_secs(60);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// The processes that have ended lately, oldest first.
#[derive(Debug, Default)]
pub struct ExecExits(Mutex<VecDeque<(Instant, TaskExit)>>);

impl ExecExits {
    /// Follows the events across restarts of the runtime. Returns only if that is not containerd.
    pub async fn watch(self: Arc<Self>, runtime: Channel) {
        for failures in 1.. {
            match self.subscribe(runtime.clone()).await {
                Err(status) if status.code() == Code::Unimplemented => return,
                outcome => tracing::debug!(?outcome, "containerd's events have ended"),
            }
            tokio::time::sleep(BACKOFF.after(failures)).await;
        }
    }

    async fn subscribe(&self, runtime: Channel) -> Result<(), Status> {
        let request = SubscribeRequest { filters: vec![r#"topic=="/tasks/exit""#.to_owned()] };
        let mut events = EventsClient::new(runtime).subscribe(cri_api::in_namespace(request)).await?.into_inner();
        while let Some(envelope) = events.message().await? {
            if let Some(exit) = envelope.event.and_then(|event| TaskExit::decode(&*event.value).ok()) {
                self.note(exit, Instant::now());
            }
        }
        Ok(())
    }

    fn note(&self, exit: TaskExit, now: Instant) {
        let mut exits = self.0.lock();
        let expired = exits.partition_point(|(time, _)| now - *time > RETENTION);
        exits.drain(..expired);
        exits.push_back((now, exit));
    }

    /// Returns the exit code that an error of `ExecSync` withholds, if it is about draining.
    pub fn code_behind(&self, error: &str) -> Option<i32> {
        let (id, _) = error.split_once("failed to drain exec process \"")?.1.split_once('"')?;
        let exits = self.0.lock();
        let (_, exit) = exits.iter().rfind(|(_, exit)| exit.id == id)?;
        i32::try_from(exit.exit_status).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_found_by_process_until_they_expire() {
        let exits = ExecExits::default();
        let start = Instant::now();
        for (id, exit_status, seconds) in [("old", 2, 0), ("good", 0, 50), ("bad", 1, 70)] {
            exits.note(TaskExit { id: id.into(), exit_status }, start + Duration::from_secs(seconds));
        }
        let code = |id| exits.code_behind(&format!("failed to drain exec process {id:?} io: in 5s"));
        assert_eq!(["old", "good", "bad"].map(code), [None, Some(0), Some(1)]);
        assert_eq!(exits.code_behind(r#"failed to start exec "good""#), None);
    }
}
