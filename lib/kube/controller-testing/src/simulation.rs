//! Runs a scenario once for each seed, on a runtime of its own whose clock is paused.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Once;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::Cluster;

/// The simulated time after which a scenario counts as hung.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(12 * 3600);

thread_local! {
    /// Tokio catches the panics of spawned tasks, so a panic hook records them here.
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `scenario` on a fresh cluster for each seed, with [`crate::Faults::ALL`] in force.
///
/// The clock of tokio only advances when all tasks are waiting. Code under test must therefore take the time from
/// `tokio::time::Instant` and `daemon::clock::now`, and must not use threads or sockets.
///
/// # Panics
/// If the scenario or any task panics. The failing seed is the last seed in the test's output.
pub fn simulate(seeds: Range<u64>, scenario: impl AsyncFn(&Cluster)) {
    record_panics();
    for seed in seeds {
        println!("seed {seed}");
        HAS_PANICKED.set(false);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.expect("a runtime without I/O can always be built").block_on(async {
            let cluster = Cluster::new(seed);
            tokio::select! {
                () = scenario(&cluster) => {}
                () = watch_for_failure() => {}
            }
        });
        assert!(!HAS_PANICKED.get(), "a task has panicked with seed {seed}; its message is above");
    }
}

/// Returns as soon as any task has panicked. Panics itself if the scenario exceeds [`SCENARIO_TIMEOUT`].
async fn watch_for_failure() {
    let deadline = Instant::now() + SCENARIO_TIMEOUT;
    while !HAS_PANICKED.get() {
        assert!(Instant::now() < deadline, "the scenario has not ended after {SCENARIO_TIMEOUT:?} of simulated time");
        sleep(Duration::from_secs(1)).await;
    }
}

fn record_panics() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            previous_hook(panic);
        }));
    });
}
