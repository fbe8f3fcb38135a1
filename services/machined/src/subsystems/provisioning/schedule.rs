//! Runs one attempt at a time for each key, a bounded number at once, and ever more rarely until there is news.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};
use std::time::Duration;

use daemon::backoff::Backoff;
use daemon::task;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub(super) struct Schedule<T> {
    limit: usize,
    entries: HashMap<String, Entry>,
    running: JoinSet<(String, T)>,
}

#[derive(Default)]
struct Entry {
    /// A hash of what the last attempt began with.
    news: u64,
    attempts: u32,
    /// `None` means at once, and before all repetitions.
    due: Option<Instant>,
    is_running: bool,
}

impl<T: Send + 'static> Schedule<T> {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, entries: HashMap::new(), running: JoinSet::new() }
    }

    /// Starts what is due of `wanted`, which lists keys with their news and their input, and forgets other keys.
    pub(super) fn start<I, F: Future<Output = T> + Send + 'static>(
        &mut self,
        wanted: impl Iterator<Item = (String, impl Hash, I)>,
        work: impl Fn(I) -> F,
    ) {
        let mut old: HashMap<_, _> = self.entries.extract_if(|_, entry| !entry.is_running).collect();
        let mut due = Vec::new();
        for (key, news, input) in wanted {
            let news = self.entries.hasher().hash_one(news);
            let kept = old.remove(&key).filter(|entry| entry.news == news);
            let entry = self.entries.entry(key.clone()).or_insert(kept.unwrap_or(Entry { news, ..Entry::default() }));
            if !entry.is_running && entry.due <= Some(Instant::now()) {
                due.push((entry.due, key, input));
            }
        }
        due.sort_by_key(|(time, ..)| *time);
        for (_, key, input) in due.into_iter().take(self.limit - self.running.len()) {
            self.entries.entry(key.clone()).or_default().is_running = true;
            let work = work(input);
            self.running.spawn(task::finite("provisioning attempt", async move { (key, work.await) }));
        }
    }

    /// Waits until attempts have ended, or one is due. `retry` gives the delays that follow an outcome. Cancel safe.
    pub(super) async fn next(&mut self, retry: fn(&T) -> Backoff) -> Vec<(String, T)> {
        let has_room = self.running.len() < self.limit;
        let due = self.entries.values().filter(|entry| has_room && !entry.is_running).filter_map(|it| it.due).min();
        let wait = due.map_or(Duration::MAX, |due| due.saturating_duration_since(Instant::now()));
        let first = tokio::select! {
            Some(first) = self.running.join_next() => first.ok(),
            () = tokio::time::sleep(wait) => None,
        };
        let rest = std::iter::from_fn(|| self.running.try_join_next()).flatten();
        let ended: Vec<_> = first.into_iter().chain(rest).collect();
        for (key, outcome) in &ended {
            let entry = self.entries.entry(key.clone()).or_default();
            entry.attempts += 1;
            (entry.is_running, entry.due) = (false, Some(Instant::now() + retry(outcome).after(entry.attempts)));
        }
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn attempts_are_bounded_and_wait_unless_there_is_news() {
        let mut schedule = Schedule::new(1);
        let start = Instant::now();
        let mut log = Vec::new();
        for news_of_b in [0, 0, 1, 1, 1] {
            schedule.start([("a".to_owned(), 0, ()), ("b".to_owned(), news_of_b, ())].into_iter(), std::future::ready);
            let ended = schedule.next(|()| Backoff::new(Duration::from_secs(5), Duration::from_secs(60))).await;
            log.extend(ended.iter().map(|(key, ())| format!("{key}{}", start.elapsed().as_secs())));
        }
        assert_eq!(log, ["a0", "b0", "b0", "a5"]);
    }
}
