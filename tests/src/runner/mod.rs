//! The runner of all suites: libtest-mimic, one test at a time. A test passes, fails or is skipped, which libtest's
//! output calls ignored.

mod options;
mod selection;
mod steps;

use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Result, ensure};
use libtest_mimic::{Arguments, Completion, Trial};

pub use options::{Options, options};
pub use selection::Selection;
pub use steps::Steps;

/// Why the running test has left something out.
static SKIPPED: Mutex<Option<String>> = Mutex::new(None);

/// Notes that the running test leaves something out. It goes on with the rest and can still fail, but cannot pass.
pub fn skip(reason: &str) {
    *SKIPPED.lock().unwrap_or_else(PoisonError::into_inner) = Some(reason.to_owned());
}

/// Says that this host's kernel cannot do `what`, and which scenario covers it on the image's kernel. Unlike after
/// [`skip`], the test can pass: nothing can be installed to mend it.
pub fn leave_to_qemu(what: &str, scenario: &str) {
    // `cargo verify` repeats this line in its summary.
    println!("not covered: {what}, which this host's kernel lacks; run cargo e2e --driver qemu {scenario}");
}

fn take_skip() -> Option<String> {
    SKIPPED.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// Wraps a test. It may print, so its name is repeated before the verdict.
pub fn test(name: &'static str, body: impl FnOnce() -> Result<()> + Send + 'static) -> Trial {
    Trial::ignorable_test(name, move || {
        println!();
        take_skip();
        let start = Instant::now();
        let outcome = body().map(|()| take_skip()).map_err(|error| format!("{error:#}"));
        match &outcome {
            Ok(None) => {}
            // `cargo verify` reads this line.
            Ok(Some(reason)) => println!("skipped {name}: {reason}"),
            Err(error) => println!("error: {error}"),
        }
        print!("test {name} ({:.1} s) ... ", start.elapsed().as_secs_f64());
        Ok(outcome?.map_or(Completion::Completed, Completion::ignored_with))
    })
}

/// Runs a test on a runtime of its own, so that no task of a failed test disturbs the next.
pub fn block_on(test: impl Future<Output = Result<()>>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let outcome = runtime.block_on(test);
    runtime.shutdown_timeout(std::time::Duration::from_secs(5));
    outcome
}

/// Lists the tests, or builds the host's `programs` and runs all of the tests.
///
/// # Errors
/// There is no test to run, or the build or a test has failed.
pub fn run(selection: &Selection, programs: &[&str], tests: Vec<Trial>) -> Result<()> {
    if !selection.list {
        ensure!(!tests.is_empty(), "no test is selected");
        image::host_binaries(programs)?;
    }
    let conclusion = libtest_mimic::run(&arguments(selection.list), tests);
    ensure!(!conclusion.has_failed(), "{} of the tests failed", conclusion.num_failed);
    Ok(())
}

fn arguments(list: bool) -> Arguments {
    Arguments { list, test_threads: Some(1), ..Arguments::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skip_neither_passes_nor_hides_a_failure() {
        let skipping = |outcome: Result<()>| {
            skip("no tool");
            outcome
        };
        let tests = vec![
            test("fails", move || skipping(Err(anyhow::anyhow!("broken")))),
            test("passes", || Ok(())),
            test("panics", || panic!("broken")),
            test("skips", move || skipping(Ok(()))),
        ];
        // On the standard output, these verdicts would count as real ones.
        let arguments = Arguments { logfile: Some("/dev/null".into()), ..arguments(false) };
        let counts = libtest_mimic::run(&arguments, tests);
        assert_eq!((counts.num_passed, counts.num_failed, counts.num_ignored), (1, 2, 1));
    }
}
