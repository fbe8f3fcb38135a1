//! Fault injection for crash tests. The driver calls [`point`] between the steps of an operation. The call does nothing
//! in production, but can kill the process in a test.

#[cfg(not(test))]
pub fn point(_name: &str) {}

/// This environment variable holds the path of a file that lists the points at which earlier processes were killed.
/// This process is killed at the first point that is not listed yet.
#[cfg(test)]
pub const PASSED: &str = "LOCAL_STORAGE_PASSED_FAULTS";

#[cfg(test)]
pub fn point(name: &str) {
    let Some(path) = std::env::var_os(PASSED) else { return };
    let passed = std::fs::read_to_string(&path).unwrap();
    if !passed.lines().any(|line| line == name) {
        std::fs::write(&path, format!("{passed}{name}\n")).unwrap();
        nix::sys::signal::raise(nix::sys::signal::SIGKILL).unwrap();
    }
}
