//! Resumes the watches of a node one at a time. Not in upstream.
//!
//! When an API server restarts, each of thousands of nodes has dozens of watches to resume. Were they all to ask, and
//! to ask again while it starts, it would be busy refusing them, and Leases would wait behind them.

use std::time::Duration;

use daemon::backoff::jitter;
use tokio::sync::Mutex;

use crate::error::Error;

/// The time for which no watch resumes after one has found the server away or busy.
const PAUSE: Duration = Duration::from_secs(1);

/// Serves those that wait in the order of their arrival.
#[derive(Default)]
pub(crate) struct Resumptions(Mutex<()>);

impl Resumptions {
    /// Sends a request, in its turn if it resumes a watch. A new watch goes at once, since a pod may wait for it.
    pub(crate) async fn send<T>(
        &self,
        path: &str,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let has = |start| path.split(['?', '&']).any(|parameter| parameter.starts_with(start));
        if !has("watch=true") || !has("resourceVersion=") {
            return request.await;
        }
        let _turn = self.0.lock().await;
        let outcome = request.await;
        if outcome.as_ref().is_err_and(|error| error.status().is_none_or(|status| matches!(status.code, 429 | 503))) {
            tokio::time::sleep(jitter(PAUSE, 0.5)).await;
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::Status;

    #[tokio::test(start_paused = true)]
    async fn only_resumed_watches_take_turns_and_a_busy_server_gets_a_pause() {
        let (resumed, answer) = ("/pods?watch=true&resourceVersion=7", Duration::from_secs(10));
        let cases = [
            (resumed, 200, 10),
            (resumed, 403, 10),
            (resumed, 429, 11),
            (resumed, 503, 11),
            ("/pods?watch=true&resourceVersionMatch=NotOlderThan", 503, 0),
            ("/pods?resourceVersion=7", 503, 0),
        ];
        for (path, code, expected) in cases {
            let (resumptions, begun, second) = (Resumptions::default(), Instant::now(), std::cell::Cell::new(0));
            let request = async || {
                second.set(begun.elapsed().as_secs());
                sleep(answer).await;
                if code == 200 { Ok(()) } else { Err(Error::Api(Box::new(Status { code, ..Status::default() }))) }
            };
            join_all([(); 2].map(|()| resumptions.send(path, request()))).await;
            assert_eq!(second.get(), expected, "{path} with {code}");
        }
    }
}
