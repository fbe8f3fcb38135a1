//! Turns PID 1's log of service starts and exits into machine events.

use std::sync::Arc;
use std::time::Duration;

use daemon::task;
use init_api::SERVICE_EVENTS;
use tokio::sync::mpsc;

use crate::host::logs;
use crate::machine::Machine;
use crate::machine::events::Kind;

/// Records the starts and exits of services. The log is read from offset 0, so this includes everything since boot,
/// even if machined has restarted.
pub(crate) async fn run(machine: Arc<Machine>) {
    let (out, mut chunks) = mpsc::channel(1);
    tokio::spawn(task::lasting("service event log", logs::follow_from(machine.paths.at(SERVICE_EVENTS), 0, out)));
    let mut partial = Vec::new();
    while let Some(chunk) = chunks.recv().await {
        let Ok(chunk) = chunk.inspect_err(|error| tracing::warn!("{SERVICE_EVENTS}: {error}")) else { return };
        for (since_boot, text) in complete_lines(&mut partial, &chunk).iter().filter_map(|line| parse(line)) {
            machine.events.record_at(since_boot, Kind::Service, text);
        }
    }
}

/// Returns the lines that end in `chunk`, and keeps the beginning of the next one in `partial`.
fn complete_lines(partial: &mut Vec<u8>, chunk: &[u8]) -> Vec<String> {
    partial.extend(chunk);
    let end = partial.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
    String::from_utf8_lossy(partial.drain(..end).as_slice()).lines().map(str::to_owned).collect()
}

/// Parses a line of the form `MILLISECONDS_SINCE_BOOT TEXT`.
fn parse(line: &str) -> Option<(Duration, &str)> {
    let (millis, text) = line.split_once(' ')?;
    Some((Duration::from_millis(millis.parse().ok()?), text))
}
