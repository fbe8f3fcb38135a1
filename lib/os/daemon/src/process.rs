//! Waits asynchronously for other processes.

use std::io;
use std::os::fd::AsFd as _;

use linux::process::PidFd;
use tokio::io::Interest;

/// Waits for a process to exit. The process does not have to be a child of this process.
///
/// # Errors
/// The pidfd cannot be registered with the async runtime.
pub async fn ended(process: &PidFd) -> io::Result<()> {
    let descriptor = process.as_fd().try_clone_to_owned()?;
    let descriptor = crate::fs::register(descriptor, Interest::READABLE)?;
    descriptor.readable().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn process_exit_is_detected() {
        let mut sleeper = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let process = PidFd::open(sleeper.id().cast_signed()).unwrap();
        let before_exit = tokio::time::timeout(Duration::from_millis(20), ended(&process)).await;
        assert!(before_exit.is_err(), "`ended` must wait while the process runs");
        sleeper.kill().unwrap();
        tokio::time::timeout(Duration::from_secs(30), ended(&process)).await.unwrap().unwrap();
        sleeper.wait().unwrap();
    }
}
