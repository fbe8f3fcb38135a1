//! Runs one step of `cargo verify` or `cargo long-runs` as a child process, and summarizes the results. The step's
//! output is passed through and parsed for test counts and failures, in the format of `cargo test`.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

/// How long output may still arrive after the command has ended. A process that a failed test has left behind can keep
/// the pipe open for ever.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a silent command is checked for whether it should stop. It is short, because an impatient user's second
/// Ctrl-C ends this process without any cleanup.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How many bytes from each end of a failure's report the summary shows. The summary includes these excerpts because
/// it may be all that a CI service displays.
const FAILURE_LENGTH: usize = 400;

/// The result of one step.
#[derive(Debug, Default)]
pub struct Outcome {
    pub name: String,
    /// Whether the command exited with 0.
    pub succeeded: bool,
    /// Whether the command was killed before it had ended.
    pub was_killed: bool,
    pub seconds: u64,
    /// Whether the command has printed counts of tests. A benchmark has only its exit code.
    pub has_counts: bool,
    pub passed: usize,
    pub failed: usize,
    pub skipped: usize,
    /// The failed tests, each with its report.
    pub failures: Vec<String>,
    /// Whether the lines being read belong to the report of the last entry in `failures`.
    pub is_in_report: bool,
    /// The skipped tests, as `NAME: REASON`.
    pub skips: Vec<String>,
    /// What the tests could not cover because the host's kernel lacks it, such as SCTP.
    pub gaps: Vec<String>,
    /// The tests that have reported a duration, each with that duration in seconds.
    pub timed_tests: Vec<(String, f64)>,
}

impl Outcome {
    /// Counts the command as failed if it has skipped a test, or is a test suite that has run none.
    pub fn fail_if_skipped(self) -> Outcome {
        let is_empty_suite = self.has_counts && self.passed == 0;
        Outcome { succeeded: self.succeeded && !is_empty_suite && self.skipped == 0, ..self }
    }

    /// Updates the counts from one line of output.
    fn read(&mut self, line: &str) {
        if let Some(counts) = line.strip_prefix("test result: ") {
            // Returns the number in front of a label, as in `10 passed;`.
            let count = |label: &str| -> Option<usize> {
                let (before_label, _) = counts.split_once(label)?;
                before_label.rsplit(' ').next()?.parse().ok()
            };
            self.has_counts = true;
            self.passed += count(" passed;").unwrap_or(0);
            self.failed += count(" failed;").unwrap_or(0);
            self.skipped += count(" ignored;").unwrap_or(0);
        } else if let Some(test) = timed_test(line) {
            self.timed_tests.push(test);
        } else if let Some(skip) = line.strip_prefix("skipped ") {
            self.skips.push(skip.to_owned());
        } else if let Some(gap) = line.strip_prefix("not covered: ") {
            self.gaps.push(gap.to_owned());
        } else if let Some(name) = line.strip_prefix("---- ").and_then(|rest| rest.strip_suffix(" ----")) {
            // This line starts the report of a failed test, which lasts until the line `failures:`.
            self.failures.push(format!("{}:", name.trim_end_matches(" stdout")));
            self.is_in_report = true;
        } else if line == "failures:" {
            self.is_in_report = false;
        } else if self.is_in_report
            && !line.is_empty()
            && let Some(failure) = self.failures.last_mut()
        {
            failure.extend([" ", line.trim()]);
        }
    }

    /// Runs the command to its end, and prints and parses each line of its output.
    fn follow(&mut self, command: &mut Command, prefix: &str, should_stop: &dyn Fn() -> bool) -> io::Result<()> {
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in output.split(b'\n').map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        loop {
            let has_ended = child.try_wait()?.is_some();
            if !has_ended && should_stop() {
                kill_with_group(&mut child)?;
                self.was_killed = true;
            }
            match lines.recv_timeout(if has_ended { OUTPUT_DRAIN_TIMEOUT } else { STOP_CHECK_INTERVAL }) {
                Ok(line) => {
                    let line = String::from_utf8_lossy(&line);
                    print_line(prefix, &line);
                    self.read(&line);
                }
                Err(RecvTimeoutError::Timeout) if !has_ended => {}
                // The pipe is closed, or the command has ended and no more output has arrived.
                Err(_) => break,
            }
        }
        self.succeeded = child.wait()?.success();
        Ok(())
    }
}

/// Prints a line. Unlike `println!`, this does not panic if the output is closed, as happens when Ctrl-C ends a `tee`
/// that reads the output. This process must survive that, to stop its commands and clean up.
pub fn print_line(prefix: &str, line: &str) {
    let _ = writeln!(io::stdout(), "{prefix}{line}");
}

/// Kills a process that has not been reaped yet. If it leads a process group, the group's other members are killed too.
fn kill_with_group(child: &mut Child) -> io::Result<()> {
    match killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL) {
        // The process does not lead a group.
        Err(Errno::ESRCH) => child.kill(),
        result => Ok(result?),
    }
}

/// Parses a line such as `test dns (12.3 s) ... ok`, with which the program `tests` ends each test.
fn timed_test(line: &str) -> Option<(String, f64)> {
    let (name, rest) = line.strip_prefix("test ")?.split_once(" (")?;
    let (seconds, _) = rest.split_once(" s) ...")?;
    Some((name.to_owned(), seconds.parse().ok()?))
}

/// Returns cargo with these arguments, which are separated by single spaces.
pub fn cargo(args: &str) -> Command {
    let mut command = image::cargo();
    command.args(args.split(' ')).current_dir(image::workspace_root());
    // Color escape sequences would break the parsing of the test counts.
    command.env_remove("CLICOLOR_FORCE");
    command
}

/// Runs [`cargo`] and prints each line of its output after `prefix`.
pub fn run(name: &str, prefix: &str, args: &str) -> Outcome {
    run_command(name, prefix, cargo(args), &|| false)
}

/// Like [`run`], for any command. It is killed within a few seconds once `should_stop` returns true.
pub fn run_command(name: &str, prefix: &str, mut command: Command, should_stop: &dyn Fn() -> bool) -> Outcome {
    let start = Instant::now();
    let mut outcome = Outcome { name: name.to_owned(), ..Outcome::default() };
    if let Err(error) = outcome.follow(&mut command, prefix, should_stop) {
        print_line(prefix, &format!("{command:?}: {error}"));
    }
    Outcome { seconds: start.elapsed().as_secs(), ..outcome }
}

/// Returns a table of the steps, with their failed and skipped tests and the sums.
pub fn summary(outcomes: &[Outcome]) -> String {
    let mut lines = vec!["result seconds passed failed skipped  step".to_owned()];
    for Outcome { name, succeeded, seconds, passed, failed, skipped, failures, skips, gaps, .. } in outcomes {
        let result = if *succeeded { "ok" } else { "FAILED" };
        lines.push(format!("{result:6} {seconds:7} {passed:6} {failed:6} {skipped:7}  {name}"));
        // `{:40}` indents the details, so that they appear below the step's name.
        lines.extend(failures.iter().map(|failure| format!("{:40}failed {}", "", abridged(failure))));
        lines.extend(skips.iter().map(|skip| format!("{:40}skipped {skip}", "")));
        lines.extend(gaps.iter().map(|gap| format!("{:40}not covered: {gap}", "")));
    }
    let sum = |count: fn(&Outcome) -> usize| outcomes.iter().map(count).sum::<usize>();
    lines.push(format!(
        "{} passed, {} failed, {} skipped",
        sum(|step| step.passed),
        sum(|step| step.failed),
        sum(|step| step.skipped)
    ));
    lines.join("\n")
}

/// Lists the `count` slowest parts: single timed tests, and whole steps without timed tests, such as the build.
pub fn slowest(outcomes: &[Outcome], count: usize) -> String {
    let mut parts = Vec::new();
    for step in outcomes {
        if step.timed_tests.is_empty() {
            parts.push((step.seconds as f64, step.name.clone()));
        }
        parts.extend(step.timed_tests.iter().map(|(test, seconds)| (*seconds, format!("{}: {test}", step.name))));
    }
    parts.sort_by(|a, b| b.0.total_cmp(&a.0));
    parts.iter().take(count).map(|(seconds, name)| format!("{seconds:6.0} s  {name}\n")).collect()
}

/// Shortens a report to its start and its end. The cause of an error comes last, after context that can be a whole log.
fn abridged(report: &str) -> String {
    let head = report.floor_char_boundary(FAILURE_LENGTH);
    let tail = report.floor_char_boundary(report.len().saturating_sub(FAILURE_LENGTH));
    if tail <= head { report.to_owned() } else { format!("{} … {}", &report[..head], &report[tail..]) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt as _;

    use super::*;

    #[test]
    fn the_summary_keeps_the_cause_at_the_end_of_a_long_report() {
        let mut outcome = Outcome::default();
        for line in ["---- a ----", &"log ".repeat(1000), "the cause"] {
            outcome.read(line);
        }
        let summary = summary(&[outcome]);
        // Of the report's 4,000 bytes, only two excerpts of `FAILURE_LENGTH` remain, plus the table.
        assert!(summary.contains("failed a: log") && summary.contains("the cause") && summary.len() < 1100);
    }

    #[test]
    fn the_slowest_parts_are_tests_or_whole_steps() {
        let step = |name: &str, seconds| Outcome { name: name.to_owned(), seconds, ..Outcome::default() };
        let mut api = step("api", 100);
        for line in ["test helm ... ", "test helm (9.6 s) ... ok", "test twin (90.2 s) ... FAILED"] {
            api.read(line);
        }
        // `api` is listed by its two timed tests instead of as a whole, and `format` is not among the three slowest.
        let listed = slowest(&[step("format", 3), step("build", 50), api], 3);
        assert_eq!(listed, "    90 s  api: twin\n    50 s  build\n    10 s  api: helm\n");
    }

    #[test]
    fn a_suite_must_run_a_test_and_skip_none() {
        // Each row has a line of output, and whether the step then counts as successful.
        for (line, expected) in [
            ("the output of a benchmark", true),
            ("test result: ok. 1 passed; 0 failed; 0 ignored;", true),
            ("test result: ok. 0 passed; 0 failed; 0 ignored;", false),
            ("test result: ok. 1 passed; 0 failed; 1 ignored;", false),
        ] {
            let mut outcome = Outcome { succeeded: true, ..Outcome::default() };
            outcome.read(line);
            assert_eq!(outcome.fail_if_skipped().succeeded, expected, "{line}");
        }
    }

    #[test]
    fn a_command_that_is_stopped_has_failed() {
        let mut command = Command::new("sleep");
        command.arg("60");
        let outcome = run_command("sleep", "", command, &|| true);
        assert!(outcome.was_killed && !outcome.succeeded);
    }

    #[test]
    fn a_process_group_is_stopped_as_a_whole() {
        let folder = tempfile::tempdir().unwrap();
        // Reading the pipe waits for all processes that have inherited it. If the subshell outlived the kill, the pipe
        // would deliver `survived`.
        let (reader, writer) = io::pipe().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "(touch started; sleep 30; echo survived >&2) & wait"]);
        command.current_dir(&folder).stderr(writer).process_group(0);
        assert!(run_command("sh", "", command, &|| folder.path().join("started").exists()).was_killed);
        assert_eq!(io::read_to_string(reader).unwrap(), "");
    }

    #[test]
    fn the_summary_says_what_was_not_covered() {
        let mut outcome = Outcome::default();
        outcome.read("not covered: SCTP");
        assert!(summary(&[outcome]).contains("not covered: SCTP"));
    }

    #[test]
    fn the_counts_of_all_programs_are_summed() {
        let output = "---- a::b stdout ----\n\npanicked:\n1 != 2\n\nfailures:\n    a::b\n\
            test result: FAILED. 10 passed; 1 failed; 0 ignored; 0 measured; 7 filtered out; finished in 0.01s\n\
            skipped helm: needs micromamba\n\
            ---- dns ----\n\
            test result: FAILED. 2 passed; 1 failed; 1 ignored; 0 measured; 0 filtered out; finished in 9.00s";
        let mut outcome = Outcome::default();
        for line in output.lines() {
            outcome.read(line);
        }
        assert_eq!(outcome.failures, ["a::b: panicked: 1 != 2", "dns:"]);
        assert_eq!(outcome.skips, ["helm: needs micromamba"]);
        assert!(summary(&[outcome]).ends_with("12 passed, 2 failed, 1 skipped"));
    }

    #[test]
    fn the_output_of_libtest_itself_is_understood() {
        let mut outcome = Outcome::default();
        // Run this test binary again, with a filter that selects the one test above.
        let mut command = Command::new(std::env::current_exe().unwrap());
        outcome.follow(command.args(["--quiet", "the_counts_of_all_programs"]), "| ", &|| false).unwrap();
        assert_eq!((outcome.succeeded, outcome.passed), (true, 1));
        outcome.follow(&mut Command::new("false"), "", &|| false).unwrap();
        assert!(!outcome.succeeded);
    }
}
