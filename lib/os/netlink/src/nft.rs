//! nftables through the program nft(8), which translates rule sets to netlink messages.

use std::io;
use std::process::Command;
use std::time::Duration;

/// Enough for the rules of a full node, even on an emulated CPU.
const DEADLINE: Duration = Duration::from_secs(60);

/// Runs nft(8) commands in one transaction, in the network namespace of the calling thread. Returns the output.
///
/// # Errors
/// The program cannot be started, or rejects a command. In this case nothing has changed. If it is killed at
/// its deadline, either nothing or everything has.
pub async fn nft(commands: &str) -> io::Result<String> {
    let mut command = Command::new("nft");
    command.args(["-f", "-"]);
    let output = daemon::child::run(command, commands.as_bytes().to_vec(), DEADLINE).await;
    let output = output.map_err(|error| io::Error::new(error.kind(), format!("nft: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(io::Error::other(format!("nft: {}", String::from_utf8_lossy(&output.stderr).trim())))
}
