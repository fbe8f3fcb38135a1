//! Runs a command of cargo, and counts the tests in its output, which has libtest's format.

use std::io::{self, BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// How long output may still arrive after the command has ended. A process that a failed test has left behind can keep
/// the pipe open for ever.
const LINGER: Duration = Duration::from_secs(2);
/// Characters from each end of a failure in the summary, which may be all that one sees of a hosted run.
const FAILURE_LENGTH: usize = 400;

#[derive(Debug, Default)]
pub struct Outcome {
    pub name: String,
    /// Whether the command exited with 0.
    pub succeeded: bool,
    pub seconds: u64,
    pub passed: usize,
    pub failed: usize,
    pub skipped: usize,
    /// The failed tests, each with its report.
    pub failures: Vec<String>,
    /// Whether the lines being read belong to the last failure.
    pub is_in_report: bool,
    /// The skipped tests, as `NAME: REASON`.
    pub skips: Vec<String>,
    /// What tests left to a long run because the host's kernel lacks it.
    pub gaps: Vec<String>,
}

impl Outcome {
    fn read(&mut self, line: &str) {
        if let Some(counts) = line.strip_prefix("test result: ") {
            let count = |label: &str| counts.split_once(label)?.0.rsplit(' ').next()?.parse::<usize>().ok();
            self.passed += count(" passed;").unwrap_or(0);
            self.failed += count(" failed;").unwrap_or(0);
            self.skipped += count(" ignored;").unwrap_or(0);
        } else if let Some(skip) = line.strip_prefix("skipped ") {
            self.skips.push(skip.to_owned());
        } else if let Some(gap) = line.strip_prefix("not covered: ") {
            self.gaps.push(gap.to_owned());
        } else if let Some(name) = line.strip_prefix("---- ").and_then(|rest| rest.strip_suffix(" ----")) {
            self.failures.push(format!("{}:", name.trim_end_matches(" stdout")));
            self.is_in_report = true;
        } else if line == "failures:" {
            self.is_in_report = false;
        } else if let Some(failure) = self.failures.last_mut().filter(|_| self.is_in_report && !line.is_empty()) {
            failure.extend([" ", line.trim()]);
        }
    }

    fn follow(&mut self, command: &mut Command, prefix: &str) -> io::Result<()> {
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || output.split(b'\n').map_while(Result::ok).try_for_each(|line| sender.send(line)));
        loop {
            let has_ended = child.try_wait()?.is_some();
            match lines.recv_timeout(LINGER) {
                Ok(line) => {
                    let line = String::from_utf8_lossy(&line);
                    println!("{prefix}{line}");
                    self.read(&line);
                }
                Err(RecvTimeoutError::Timeout) if !has_ended => {}
                Err(_) => break,
            }
        }
        self.succeeded = child.wait()?.success();
        Ok(())
    }
}

/// Returns cargo with these arguments, which are separated by single spaces.
pub fn cargo(words: &str) -> Command {
    let mut command = image::cargo();
    command.args(words.split(' ')).current_dir(image::workspace_root());
    // Escape sequences would hide the counts.
    command.env_remove("CLICOLOR_FORCE");
    command
}

/// Runs [`cargo`] and prints each line of its output after `prefix`.
pub fn run(name: &str, prefix: &str, words: &str) -> Outcome {
    let start = Instant::now();
    let mut outcome = Outcome { name: name.to_owned(), ..Outcome::default() };
    if let Err(error) = outcome.follow(&mut cargo(words), prefix) {
        println!("{prefix}cargo {words}: {error}");
    }
    Outcome { seconds: start.elapsed().as_secs(), ..outcome }
}

/// Returns a table of the steps, with their failed and skipped tests and the sums.
pub fn summary(outcomes: &[Outcome]) -> String {
    let mut lines = vec!["result seconds passed failed skipped  step".to_owned()];
    for Outcome { name, succeeded, seconds, passed, failed, skipped, failures, skips, gaps, .. } in outcomes {
        let result = if *succeeded { "ok" } else { "FAILED" };
        lines.push(format!("{result:6} {seconds:7} {passed:6} {failed:6} {skipped:7}  {name}"));
        lines.extend(failures.iter().map(|failure| format!("{:40}failed {}", "", abridged(failure))));
        lines.extend(skips.iter().map(|skip| format!("{:40}skipped {skip}", "")));
        lines.extend(gaps.iter().map(|gap| format!("{:40}not covered: {gap}", "")));
    }
    let sum = |count: fn(&Outcome) -> usize| outcomes.iter().map(count).sum::<usize>();
    lines.push(format!("{} passed, {} failed, {} skipped", sum(|o| o.passed), sum(|o| o.failed), sum(|o| o.skipped)));
    lines.join("\n")
}

/// Keeps the end too: the cause of an error comes after its context, which can be a whole log.
fn abridged(report: &str) -> String {
    let head = report.floor_char_boundary(FAILURE_LENGTH);
    let tail = report.floor_char_boundary(report.len().saturating_sub(FAILURE_LENGTH));
    if tail <= head { report.to_owned() } else { format!("{} … {}", &report[..head], &report[tail..]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_has_the_cause_behind_a_long_log() {
        let mut outcome = Outcome::default();
        ["---- a ----", &"log ".repeat(1000), "the cause"].iter().for_each(|line| outcome.read(line));
        let summary = summary(&[outcome]);
        assert!(summary.contains("failed a: log") && summary.contains("the cause") && summary.len() < 1100);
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
        output.lines().for_each(|line| outcome.read(line));
        assert_eq!(outcome.failures, ["a::b: panicked: 1 != 2", "dns:"]);
        assert_eq!(outcome.skips, ["helm: needs micromamba"]);
        assert!(summary(&[outcome]).ends_with("12 passed, 2 failed, 1 skipped"));
    }

    #[test]
    fn the_output_of_libtest_itself_is_understood() {
        let mut outcome = Outcome::default();
        let mut command = Command::new(std::env::current_exe().unwrap());
        outcome.follow(command.args(["--quiet", "the_counts_of_all_programs"]), "| ").unwrap();
        assert_eq!((outcome.succeeded, outcome.passed), (true, 1));
        outcome.follow(&mut Command::new("false"), "").unwrap();
        assert!(!outcome.succeeded);
    }
}
