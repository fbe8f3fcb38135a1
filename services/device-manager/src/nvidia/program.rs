//! Runs the programs that prepare a GPU. A broken GPU can make them hang, so each has a deadline.

use std::io;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Duration;

/// A failure's message ends up in Events and in `cortenctl get devices`.
const MESSAGE_CHARS: usize = 300;

#[derive(Debug, thiserror::Error)]
#[error("`{command}` {cause}")]
pub struct Error {
    command: String,
    cause: Cause,
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error("cannot be run: {0}")]
    Io(#[from] io::Error),
    #[error("did not end within {0:?}")]
    Timeout(Duration),
    #[error("failed ({status}): {message}")]
    Failed { status: ExitStatus, message: String },
}

impl Error {
    /// Returns the exit code, if the program ended by itself.
    pub fn code(&self) -> Option<i32> {
        if let Cause::Failed { status, .. } = &self.cause { status.code() } else { None }
    }
}

/// Returns the standard output of a program that succeeds in time.
pub fn run(command: Command, deadline: Duration) -> Result<String, Error> {
    let words = Path::new(command.get_program()).file_name().into_iter().chain(command.get_args());
    let line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    output(command, deadline).map_err(|cause| Error { command: line, cause })
}

#[expect(clippy::disallowed_methods, reason = "runs on the blocking thread that scans the devices")]
fn output(command: Command, deadline: Duration) -> Result<String, Cause> {
    let output = match daemon::child::run_blocking(command, deadline) {
        Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(Cause::Timeout(deadline)),
        outcome => outcome?,
    };
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    if output.status.success() {
        return Ok(out.into_owned());
    }
    // nvidia-smi reports errors on its standard output, after the steps that have succeeded.
    let lines = out.lines().chain(err.lines()).filter(|line| !line.starts_with("Successfully"));
    let message = lines.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
    Err(Cause::Failed { status: output.status, message: message.chars().take(MESSAGE_CHARS).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_command_and_the_cause() {
        let patient = Duration::from_secs(60);
        for (words, deadline, expected) in [
            (&["echo", "a"][..], patient, "a\n"),
            (&["sh", "-c", "echo a; echo b >&2; exit 3"], patient, "exit 3` failed (exit status: 3): a b"),
            (&["sleep", "60"], Duration::from_millis(10), "`sleep 60` did not end within 10ms"),
            (&["/no/program"], patient, "`program` cannot be run: No such file or directory (os error 2)"),
        ] {
            let mut command = Command::new(words[0]);
            command.args(&words[1..]);
            let outcome = run(command, deadline).unwrap_or_else(|e| e.to_string());
            assert!(outcome.ends_with(expected), "{outcome}");
        }
    }
}
