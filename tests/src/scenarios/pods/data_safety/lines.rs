//! Follows the output of a command that runs in the background.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

/// A running command, which is killed when this is dropped.
pub struct Lines {
    child: Child,
    lines: Receiver<String>,
    /// The longest wait for one line.
    timeout: Duration,
}

impl Lines {
    pub fn of(command: &mut Command, timeout: Duration) -> Result<Lines> {
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let mut output = BufReader::new(child.stdout.take().context("the command has no output")?);
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            let mut line = String::new();
            // A last line without an end has been cut off, and is left out.
            while output.read_line(&mut line).is_ok() && line.pop() == Some('\n') {
                let _ = sender.send(std::mem::take(&mut line));
            }
        });
        Ok(Lines { child, lines, timeout })
    }

    /// Waits for the next line. Returns `None` once the command has ended.
    pub fn read(&self) -> Result<Option<String>> {
        match self.lines.recv_timeout(self.timeout) {
            Ok(line) => Ok(Some(line)),
            Err(RecvTimeoutError::Disconnected) => Ok(None),
            Err(RecvTimeoutError::Timeout) => bail!("the command has printed nothing for {:?}", self.timeout),
        }
    }

    /// Kills the command, and returns the last of the lines that have not been read.
    pub fn kill(mut self) -> Option<String> {
        let _ = self.child.kill();
        self.lines.iter().last()
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
