//! Runs child processes with a timeout, and makes sure that they do not outlive the service.
//!
//! A child gets `PR_SET_PDEATHSIG`, which kills it when the *thread* that started it exits. The threads of a pool may
//! exit at any time, so each child is started from a dedicated thread, which inherits the caller's namespaces. Only
//! that thread waits for the child. The caller never waits for a killed child to exit, because a process that is stuck
//! in the kernel ignores even SIGKILL.

use std::io::{self, ErrorKind, Write as _};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use linux::process::{PidFd, end_with_thread};
use nix::sys::signal::Signal;
use tokio::sync::oneshot;

use crate::task;

/// Runs a program with `input` as its standard input, and collects its output. Dropping the future kills the program.
///
/// # Errors
/// The program cannot be started, or was killed after `timeout` ([`ErrorKind::TimedOut`]). A non-zero exit code is not
/// an error.
pub async fn run(command: Command, input: Vec<u8>, timeout: Duration) -> io::Result<Output> {
    let (start_sender, started) = oneshot::channel();
    let (exit_sender, exited) = oneshot::channel();
    start(command, input, move |child| drop(start_sender.send(child)), move |output| drop(exit_sender.send(output)))?;
    let wait = async {
        // Starting a program reads it from the disk, so the timeout covers this step too. Dropping `_child` kills the
        // program.
        let _child = started.await.map_err(io::Error::other)??;
        exited.await.map_err(io::Error::other)?
    };
    tokio::time::timeout(timeout, wait).await.map_err(|_| timed_out(timeout))?
}

/// Like [`run`], but blocks the calling thread, and gives the program an empty standard input.
///
/// # Errors
/// As for [`run`].
pub fn run_blocking(command: Command, timeout: Duration) -> io::Result<Output> {
    let (start_sender, started) = mpsc::channel();
    let (exit_sender, exited) = mpsc::channel();
    let on_start = move |child| drop(start_sender.send(child));
    start(command, Vec::new(), on_start, move |output| drop(exit_sender.send(output)))?;
    let _child = started.recv().map_err(io::Error::other)??;
    exited.recv_timeout(timeout).map_err(|_| timed_out(timeout))?
}

fn timed_out(timeout: Duration) -> io::Error {
    io::Error::new(ErrorKind::TimedOut, format!("did not end within {timeout:?}"))
}

struct KillOnDrop(PidFd);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.signal(Signal::SIGKILL);
    }
}

/// Starts the child from a new thread. That thread calls `on_start` once the program runs or has failed to start, and
/// `on_exit` after a program that did start has exited.
fn start(
    mut command: Command,
    input: Vec<u8>,
    on_start: impl FnOnce(io::Result<KillOnDrop>) + Send + 'static,
    on_exit: impl FnOnce(io::Result<Output>) + Send + 'static,
) -> io::Result<()> {
    end_with_thread(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()));
    let parent = move || match command.spawn() {
        Ok(mut child) => {
            let handle = PidFd::open(child.id().cast_signed()).map(KillOnDrop).map_err(io::Error::other);
            // Without a pidfd, the caller could not kill the child on a timeout.
            if handle.is_err() {
                let _ = child.kill();
            }
            on_start(handle);
            on_exit(communicate(child, &input));
        }
        Err(error) => on_start(Err(error)),
    };
    std::thread::Builder::new().spawn(task::isolated_blocking(parent))?;
    Ok(())
}

fn communicate(mut child: Child, input: &[u8]) -> io::Result<Output> {
    if let Some(mut stdin) = child.stdin.take() {
        // If the program closes its input early, its output and exit code explain why.
        let _ = stdin.write_all(input);
    }
    child.wait_with_output()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn sleep(seconds: &str) -> Command {
        let mut command = Command::new("sleep");
        command.arg(seconds);
        command
    }

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "a test may block")]
    async fn a_child_has_input_output_and_a_deadline() {
        assert_eq!(run(Command::new("cat"), b"a".to_vec(), LONG).await.unwrap().stdout, b"a");
        // `sleep` never reads its input, which is larger than a pipe's buffer. The timeout must work nevertheless.
        let late = run(sleep("60"), vec![0; 1 << 20], Duration::from_millis(10)).await;
        assert_eq!(late.unwrap_err().kind(), ErrorKind::TimedOut);
        assert_eq!(run_blocking(Command::new("/no/program"), LONG).unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn a_child_is_killed_when_its_handle_is_dropped_but_outlives_the_calling_thread() {
        // If the handle is dropped, the child gets SIGKILL (9). If it is kept, the child exits normally, although the
        // thread that called `start` is gone.
        for (seconds, is_kept, signal) in [("60", false, Some(9)), ("0.1", true, None)] {
            let (sender, receiver) = mpsc::channel();
            let (start_sender, started) = mpsc::channel();
            let on_start = move |child| drop(start_sender.send(child));
            let call = move || start(sleep(seconds), Vec::new(), on_start, move |output| drop(sender.send(output)));
            std::thread::spawn(call).join().unwrap().unwrap();
            let handle = started.recv().unwrap().unwrap();
            if !is_kept {
                drop(handle);
            }
            assert_eq!(receiver.recv().unwrap().unwrap().status.signal(), signal);
        }
    }

    #[test]
    fn a_child_is_killed_when_the_thread_that_spawned_it_exits() {
        let mut command = sleep("60");
        end_with_thread(&mut command);
        let mut child = std::thread::spawn(move || command.spawn()).join().unwrap().unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(Signal::SIGKILL as i32));
    }
}
