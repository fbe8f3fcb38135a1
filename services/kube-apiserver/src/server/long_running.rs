//! Authenticates the callers of long-running requests (watches, followed logs, exec, port-forward) again while these
//! run.
//!
//! Connections with a client certificate need no help: [`daemon::accept`] closes them when it expires. A token can
//! become invalid at any time, with the objects that it is bound to. One task checks the tokens of all long-running
//! requests, so no request needs a timer of its own. It polls, because pods, which most tokens are bound to, change
//! much more often than that.

use crate::authn::bearer::{self, TokenError};
use crate::state::Shared;
use daemon::socket::{AbortHandle, WeakAbortHandle};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Interval of the checks. With the delay of the watch caches a request ends well within five seconds.
const INTERVAL: Duration = Duration::from_secs(2);

/// The token that authenticated a long-running request, as an extension of its response.
#[derive(Clone, Debug)]
pub struct Bearer(pub Arc<str>);

/// The running requests of each token.
#[derive(Default)]
pub struct LongRunning(Mutex<HashMap<Arc<str>, Vec<WeakAbortHandle>>>);

impl LongRunning {
    /// Registers a request that is to be aborted when its token becomes invalid.
    pub fn register(&self, token: Arc<str>, request: &AbortHandle) {
        self.0.lock().entry(token).or_default().push(request.downgrade());
    }

    /// Returns the tokens that have running requests, and forgets requests that have ended.
    fn tokens(&self) -> Vec<Arc<str>> {
        let mut all = self.0.lock();
        all.retain(|_, requests| {
            requests.retain(WeakAbortHandle::is_alive);
            !requests.is_empty()
        });
        all.keys().cloned().collect()
    }

    /// Aborts all requests of a token and returns their number.
    fn abort(&self, token: &str) -> usize {
        let requests = self.0.lock().remove(token).unwrap_or_default();
        requests.iter().filter_map(WeakAbortHandle::upgrade).map(|request| request.abort()).count()
    }
}

/// Checks the tokens of long-running requests until the server shuts down.
pub async fn run(state: Shared, long_running: Arc<LongRunning>) {
    loop {
        tokio::select! {
            () = state.closing.wait() => return,
            () = tokio::time::sleep(INTERVAL) => {}
        }
        for token in long_running.tokens() {
            // An unreachable store or token issuer does not make a token invalid.
            if let Err(TokenError::Invalid(reason)) =
                bearer::verify(&state.authenticator(), &token, state.config.audiences()).await
            {
                let requests = long_running.abort(&token);
                tracing::info!(requests, why = reason, "aborted long-running requests whose token is no longer valid");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_aborted_by_token() {
        let all = LongRunning::default();
        let requests = [AbortHandle::default(), AbortHandle::default(), AbortHandle::default()];
        for (token, request) in ["a", "a", "b"].into_iter().zip(&requests) {
            all.register(token.into(), request);
        }
        assert_eq!(all.tokens().len(), 2, "each token is checked once");
        assert_eq!(all.abort("a"), 2);
        assert_eq!(requests.each_ref().map(AbortHandle::is_aborted), [true, true, false]);
        drop(requests);
        assert!(all.tokens().is_empty() && all.0.lock().is_empty(), "ended requests are forgotten");
    }
}
