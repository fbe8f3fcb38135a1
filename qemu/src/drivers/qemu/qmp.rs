//! Client of the QEMU Machine Protocol: one JSON object per line on a Unix socket.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Executes a command that takes no arguments.
pub fn execute(socket: &Path, command: &str) -> Result<()> {
    execute_with(socket, command, &json!({}))
}

pub fn execute_with(socket: &Path, command: &str, arguments: &Value) -> Result<()> {
    let session = || -> Result<()> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut messages = BufReader::new(&stream);
        // QEMU accepts nothing else until capabilities are negotiated.
        for request in [json!({"execute": "qmp_capabilities"}), json!({"execute": command, "arguments": arguments})] {
            (&stream).write_all(format!("{request}\n").as_bytes())?;
            response(&mut messages)?;
        }
        Ok(())
    };
    session().with_context(|| format!("{command} on {}", socket.display()))
}

/// Reads up to the next response, skipping the greeting and events.
fn response(messages: impl BufRead) -> Result<()> {
    for line in messages.lines() {
        let message: Value = serde_json::from_str(&line?)?;
        if let Some(reason) = message["error"]["desc"].as_str() {
            bail!("{reason}");
        }
        if message.get("return").is_some() {
            return Ok(());
        }
    }
    bail!("QEMU closed the connection")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_responses_count() {
        for (messages, want) in [
            ("{\"QMP\": {}}\n{\"event\": \"RESET\"}\n{\"return\": {}}\n", Ok(())),
            ("{\"error\": {\"desc\": \"no such command\"}}\n", Err("no such command")),
            ("{\"event\": \"SHUTDOWN\"}\n", Err("QEMU closed the connection")),
        ] {
            assert_eq!(response(messages.as_bytes()).map_err(|e| e.to_string()), want.map_err(str::to_owned));
        }
    }
}
