//! Serializes the requests with which a node resumes its watches. Upstream has no counterpart.
//!
//! When an API server restarts, each of thousands of nodes has dozens of watches to resume. If they all reconnected at
//! once and kept retrying while the server starts, the server would be so busy rejecting them that Lease renewals are
//! delayed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use daemon::backoff::jitter;
use tokio::sync::Mutex;

use crate::error::Error;

/// The backoff after the server was unreachable or busy. After a single failure, only the watches of the same resource
/// wait, because the cause may be that the server has not yet filled its cache of that one resource. After two failures
/// in a row, all watches wait.
const PAUSE: Duration = Duration::from_secs(1);

/// The locks that serialize resumed watches. tokio's mutex is fair, so requests are sent in the order of arrival.
#[derive(Default)]
pub(crate) struct Resumptions {
    /// A lock for each resource, by its plural name.
    resources: parking_lot::Mutex<HashMap<String, Arc<Mutex<()>>>>,
    /// The lock for all resources. Its value says whether the last request found the server unreachable or busy.
    was_busy: Mutex<bool>,
}

impl Resumptions {
    /// Sends a request, after waiting for the locks if it resumes a watch. A new watch is sent at once, because a
    /// starting pod may be waiting for it.
    pub(crate) async fn send<T>(
        &self,
        path: &str,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        // A watch is being resumed if its request names the resource version to continue from.
        let has_parameter = |start| path.split(['?', '&']).any(|parameter| parameter.starts_with(start));
        if !has_parameter("watch=true") || !has_parameter("resourceVersion=") {
            return request.await;
        }
        let plural = path.split('?').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
        let resource = Arc::clone(self.resources.lock().entry(plural.to_owned()).or_default());
        let _resource_guard = resource.lock().await;
        let mut was_busy = self.was_busy.lock().await;
        let outcome = request.await;
        // An error without a status means that no usable response arrived.
        let is_busy =
            outcome.as_ref().is_err_and(|error| error.status().is_none_or(|status| matches!(status.code, 429 | 503)));
        let previous_was_busy = std::mem::replace(&mut *was_busy, is_busy);
        // Any lock that is still held during the pause below makes other watches wait. The resource's lock is always
        // kept. The lock for all resources is kept only for a second failure in a row.
        if !previous_was_busy {
            drop(was_busy);
        }
        if is_busy {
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
        let (resumed, response_time) = ("/pods?watch=true&resourceVersion=7", Duration::from_secs(10));
        // Two equal requests are made at once. Columns: the path, the response code, and the seconds until the second
        // request is sent (10 for the first response, plus 1 for the pause).
        let cases = [
            (resumed, 200, 10),
            (resumed, 403, 10),
            (resumed, 429, 11),
            (resumed, 503, 11),
            // A new watch and a list do not wait.
            ("/pods?watch=true&resourceVersionMatch=NotOlderThan", 503, 0),
            ("/pods?resourceVersion=7", 503, 0),
        ];
        for (path, code, expected) in cases {
            let (resumptions, begun, last_sent_at) = (Resumptions::default(), Instant::now(), std::cell::Cell::new(0));
            let request = async || {
                last_sent_at.set(begun.elapsed().as_secs());
                sleep(response_time).await;
                if code == 200 { Ok(()) } else { Err(Error::Api(Box::new(Status { code, ..Status::default() }))) }
            };
            join_all([(); 2].map(|()| resumptions.send(path, request()))).await;
            assert_eq!(last_sent_at.get(), expected, "{path} with {code}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn other_resources_are_delayed_only_if_two_resources_are_busy() {
        // Columns: the resources that answer 429, and whether the watches of other resources are delayed.
        for (busy, is_held_up) in [(&["secrets"][..], false), (&["secrets", "pods"], true)] {
            let (resumptions, begun) = (Resumptions::default(), Instant::now());
            let resume = async |plural: &str| {
                let error = Error::Api(Box::new(Status { code: 429, ..Status::default() }));
                let request = async {
                    // Yield, so that the other requests queue up behind this one.
                    sleep(Duration::from_millis(1)).await;
                    if busy.contains(&plural) { Err(error) } else { Ok(()) }
                };
                let outcome = resumptions.send(&format!("/{plural}?watch=true&resourceVersion=7"), request).await;
                outcome.ok().map(|()| begun.elapsed())
            };
            // Resume 50 watches of each resource, and check whether the last successful watch waited for a pause.
            let served = join_all(["secrets", "pods", "configmaps"].repeat(50).into_iter().map(&resume)).await;
            assert_eq!(served.into_iter().flatten().max().unwrap() >= PAUSE, is_held_up, "{busy:?}");
        }
    }
}
