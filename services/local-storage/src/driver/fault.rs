//! The places between two steps at which tests kill the process.

#[cfg(not(test))]
pub fn point(_name: &str) {}

/// Names a file with the points at which earlier processes have died. This one dies at the first other one.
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
