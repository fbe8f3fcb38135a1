//! Tests of the workers and their timers. Tests with informers are in the crate `controller-testing`.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use daemon::backoff::cooldown_after;
use daemon::clock::thread_time;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::*;

/// Key 0 awaits another task, while the reconciliations of all other keys return at once. Workers must yield between
/// keys, so that key 0 finishes long before the backlog is drained.
#[tokio::test]
async fn a_backlog_of_instant_reconciliations_does_not_starve_a_waiting_one() {
    const BACKLOG: u32 = 1000;
    let queue = WorkQueue::new();
    let finished = AtomicU32::new(0);
    // The number of keys that finish before key 0. The initial value fails the test if key 0 never finishes.
    let overtaken_by = AtomicU32::new(BACKLOG);
    for key in 0..=BACKLOG {
        queue.add(key);
    }
    queue.close();
    let sync = async |key| {
        if key == 0 {
            tokio::spawn(async {}).await.unwrap();
            overtaken_by.store(finished.load(Relaxed), Relaxed);
        }
        finished.fetch_add(1, Relaxed);
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("backlog", queue).workers(2).run(sync).await;
    let overtaken_by = overtaken_by.load(Relaxed);
    assert!(overtaken_by < BACKLOG / 10, "{overtaken_by} keys finished before key 0");
}

#[tokio::test(start_paused = true)]
async fn changes_of_a_costly_key_are_synced_together() {
    let (queue, syncs) = (WorkQueue::new(), AtomicU32::new(0));
    let sync = async |_: &str| {
        // Burn enough CPU time to trigger the cooldown, the pause after an expensive reconciliation.
        let end = thread_time() + Duration::from_millis(20);
        while thread_time() < end {}
        syncs.fetch_add(1, Relaxed);
        Ok(Action::AwaitChange)
    };
    let changes = async {
        for _ in 0..100 {
            queue.add("large");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // Wait until even the longest possible cooldown has passed twice.
        tokio::time::sleep(2 * cooldown_after(Duration::MAX)).await;
        queue.close();
    };
    tokio::join!(Controller::with_queue("test", queue.clone()).run(sync), changes);
    assert_eq!(syncs.load(Relaxed), 2, "the first change at once, and all others after the cooldown");
}

/// Reconciles one key with these results in turn, and returns the seconds at which it was reconciled. `None` is a
/// failure. Further events for the key arrive at the seconds in `events`. Retries back off from 10 to 40 seconds.
async fn attempts(results: &[Option<Action>], events: &[u64]) -> Vec<u64> {
    let start = Instant::now();
    let times = Mutex::new(Vec::new());
    let events = futures_util::stream::iter(events.to_vec()).then(move |second| async move {
        tokio::time::sleep_until(start + Duration::from_secs(second)).await;
        All
    });
    let reconcile = async |All| {
        let mut times = times.lock();
        let result = results[times.len()];
        times.push(start.elapsed().as_secs());
        result.ok_or(Error::StaleCache)
    };
    let backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(40));
    let controller = Controller::singleton("attempts").backoff(backoff).reconcile_on(events);
    let _ = timeout(Duration::from_secs(1000), controller.run(reconcile)).await;
    times.into_inner()
}

#[tokio::test(start_paused = true)]
async fn a_key_has_one_timer_for_requeues_and_retries() {
    let fail: Option<Action> = None;
    let done = Some(Action::AwaitChange);
    let requeue = |seconds| Some(Action::Requeue(Duration::from_secs(seconds)));
    // The delays are 10, 20, 40 and 40 seconds. The success at 110 resets them, so the failure at 200 waits 10 again.
    assert_eq!(attempts(&[fail, fail, fail, fail, done, fail, done], &[200]).await, [0, 10, 30, 70, 110, 200, 210]);
    // The success at 5 cancels the retry that was due at 10.
    assert_eq!(attempts(&[fail, done], &[5]).await, [0, 5]);
    // The requeue that is requested at 5 replaces the one that was due at 100.
    assert_eq!(attempts(&[requeue(100), requeue(200), done], &[5]).await, [0, 5, 205]);
    // The failure at 5 does not postpone the requeue that is due at 8.
    assert_eq!(attempts(&[requeue(8), fail, done], &[5]).await, [0, 5, 8]);
}

#[tokio::test]
async fn metrics_have_upstreams_names_and_end_with_the_controller() {
    let render = || {
        let mut page = daemon::metrics::Page::default();
        crate::metrics::write(&mut page);
        page.into_text()
    };
    let queue = WorkQueue::new();
    for key in ["a", "a", "b", "c"] {
        queue.add(key);
    }
    queue.close();
    let page = Mutex::new(String::new());
    let reconcile = async |key| {
        if key == "b" {
            *page.lock() = render();
        }
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("example", queue).run(reconcile).await;
    let page = page.into_inner();
    // The page is rendered during `b`: the duplicate `a` was not counted, `a` is done, and `c` is still queued. The odd
    // bucket boundary is how client-go prints 10 microseconds.
    for expected in [
        r#"workqueue_adds_total{name="example"} 3"#,
        r#"workqueue_depth{name="example"} 1"#,
        r#"workqueue_retries_total{name="example"} 0"#,
        r#"workqueue_unfinished_work_seconds{name="example"} "#,
        r#"workqueue_longest_running_processor_seconds{name="example"} "#,
        r#"workqueue_queue_duration_seconds_bucket{name="example",le="9.999999999999999e-06"}"#,
        r#"workqueue_work_duration_seconds_bucket{name="example",le="10"} 1"#,
        r#"workqueue_work_duration_seconds_count{name="example"} 1"#,
        r#"controller_runtime_reconcile_total{controller="example",result="success"} 1"#,
        r#"controller_runtime_reconcile_errors_total{controller="example"} 0"#,
    ] {
        assert!(page.lines().any(|line| line.starts_with(expected)), "{expected} is not in\n{page}");
    }
    assert!(!render().contains("example"));
}
