//! Automatic compaction by `--auto-compaction-mode` and `--auto-compaction-retention`, with etcd's semantics.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use store_api::etcdserverpb as pb;

use crate::command::{Operation, Proposal};
use crate::config::Retention;
use crate::error::{Error, Rejection};
use crate::member::Member;

/// Interval between compactions in revision mode.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);
/// Number of times that periodic mode samples the revision within the retention time.
const SAMPLES: u32 = 10;

/// Decides when to compact, and to which revision. Pure: time is an argument.
#[derive(Debug)]
struct Compactor {
    retention: Retention,
    /// Times with the newest revision at that time, oldest first.
    samples: VecDeque<(Instant, i64)>,
    done: i64,
}

impl Compactor {
    fn new(retention: Retention) -> Self {
        Compactor { retention, samples: VecDeque::new(), done: 0 }
    }

    fn interval(&self) -> Option<Duration> {
        match self.retention {
            Retention::Everything => None,
            Retention::Time(time) => Some((time / SAMPLES).max(Duration::from_millis(100))),
            Retention::Revisions(_) => Some(REVISION_INTERVAL),
        }
    }

    /// Returns the revision to compact to, given the newest revision at `now`. Each is returned only once.
    fn due(&mut self, now: Instant, revision: i64) -> Option<i64> {
        let to = match self.retention {
            Retention::Everything => return None,
            Retention::Revisions(count) => revision - count,
            Retention::Time(time) => {
                self.samples.push_back((now, revision));
                let mut to = 0;
                while let Some((at, sample)) = self.samples.front().copied()
                    && now.duration_since(at) >= time
                {
                    to = sample;
                    self.samples.pop_front();
                }
                to
            }
        };
        if to <= self.done {
            return None;
        }
        self.done = to;
        Some(to)
    }
}

/// Compacts the history until `shutdown`, while this member leads.
pub async fn run(member: Arc<Member>, retention: Retention, shutdown: daemon::Shutdown) {
    let mut compactor = Compactor::new(retention);
    let Some(interval) = compactor.interval() else { return };
    loop {
        tokio::select! {
            () = shutdown.wait() => return,
            () = tokio::time::sleep(interval) => {}
        }
        let due = compactor.due(Instant::now(), member.state.mvcc.revision());
        let Some(revision) = due.filter(|_| member.consensus.is_leader()) else { continue };
        let request = pb::CompactionRequest { revision, physical: false };
        match member.consensus.propose(Proposal::by_store(Operation::Compact(request))).await {
            Ok(_) => tracing::info!(revision, "compacted automatically"),
            // A client has compacted this revision already.
            Err(Error::Rejected(Rejection::Compacted)) => {}
            Err(error) => tracing::warn!(revision, %error, "automatic compaction failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Mode;

    #[test]
    fn retention_depends_on_the_mode() {
        let minutes = |m: u64| Retention::Time(Duration::from_secs(60 * m));
        let cases = [
            (Mode::Periodic, "0", Ok(Retention::Everything)),
            (Mode::Revision, "0", Ok(Retention::Everything)),
            (Mode::Periodic, "2", Ok(minutes(120))),
            (Mode::Periodic, "1h30m", Ok(minutes(90))),
            (Mode::Revision, "1000", Ok(Retention::Revisions(1000))),
            (Mode::Revision, "5m", Err("\"5m\" is not a number of revisions")),
            (Mode::Periodic, "soon", Err("time: invalid duration \"soon\"")),
        ];
        for (mode, text, expected) in cases {
            let result = Retention::new(mode, text).map_err(|e| e.to_string());
            assert_eq!(result, expected.map_err(str::to_owned), "{mode:?} {text}");
        }
    }

    #[test]
    fn periodic_and_revision_retention() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut periodic = Compactor::new(Retention::Time(Duration::from_secs(100)));
        assert_eq!(periodic.interval(), Some(Duration::from_secs(10)));
        assert_eq!(periodic.due(at(0), 5), None);
        assert_eq!(periodic.due(at(60), 50), None);
        assert_eq!(periodic.due(at(100), 90), Some(5), "revisions within the retention period are kept");
        assert_eq!(periodic.due(at(110), 90), None);
        assert_eq!(periodic.due(at(170), 90), Some(50));
        assert_eq!(periodic.due(at(900), 90), Some(90));
        assert_eq!(periodic.due(at(2000), 90), None, "nothing new");
        let mut revisions = Compactor::new(Retention::Revisions(10));
        let due: Vec<_> = [5, 10, 11, 11, 30].map(|revision| revisions.due(start, revision)).into();
        assert_eq!(due, [None, None, Some(1), None, Some(20)]);
    }
}
