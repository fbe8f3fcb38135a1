//! Converts `lifecycle.stopSignal` (KEP-4960) between API names, CRI values and kernel numbers. Pure.
//!
//! ```text
//! API         runtime          kernel (signal(7))
//! SIGUSR1     SIGUSR1          10
//! SIGRTMIN+3  SIGRTMINPLUS3    37
//! ```

use cri_api::v1;
use nix::sys::signal::Signal;

/// The first usable real-time signal; libc reserves the two below it.
const RT_MIN: i32 = 34;
const RT_MAX: i32 = 64;

/// A stop signal that the CRI cannot express.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignalError {
    #[error("lifecycle.stopSignal: unknown signal {name:?}")]
    Unknown { name: String },
}

/// Converts an API name to the CRI enum value.
pub fn to_cri(name: &str) -> Result<i32, SignalError> {
    let theirs = name.replace('+', "PLUS").replace('-', "MINUS");
    let known = v1::Signal::from_str_name(&theirs).filter(|s| *s != v1::Signal::RuntimeDefault);
    known.map(i32::from).ok_or_else(|| SignalError::Unknown { name: name.to_owned() })
}

/// Converts a CRI enum value to the API name; `None` for the runtime default.
pub fn name(number: i32) -> Option<String> {
    let known = v1::Signal::try_from(number).ok().filter(|s| *s != v1::Signal::RuntimeDefault)?;
    Some(known.as_str_name().replace("PLUS", "+").replace("MINUS", "-"))
}

/// Converts an API name to the kernel's signal number.
pub fn to_kernel(name: &str) -> Option<i32> {
    if let Some(rest) = name.strip_prefix("SIGRTMIN") {
        return rest.strip_prefix('+').map_or(Some(0), |n| n.parse().ok()).map(|n: i32| RT_MIN + n);
    }
    if let Some(rest) = name.strip_prefix("SIGRTMAX") {
        return rest.strip_prefix('-').map_or(Some(0), |n| n.parse().ok()).map(|n: i32| RT_MAX - n);
    }
    let usual = match name {
        "SIGCLD" => "SIGCHLD",
        "SIGIOT" => "SIGABRT",
        "SIGPOLL" => "SIGIO",
        name => name,
    };
    usual.parse::<Signal>().ok().map(|signal| signal as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_signal_of_the_runtime_has_a_name_and_a_number() {
        for number in 1..=65 {
            let name = name(number).unwrap();
            assert_eq!(to_cri(&name), Ok(number), "{name}");
            assert!(to_kernel(&name).is_some_and(|n| (1..=64).contains(&n)), "{name}");
        }
        assert_eq!(name(0), None);
    }

    #[test]
    fn signal_names_match_api() {
        for (name, runtime, kernel) in [
            ("SIGTERM", 23, 15),
            ("SIGUSR1", 29, 10),
            ("SIGRTMIN", 35, 34),
            ("SIGRTMIN+3", 38, 37),
            ("SIGRTMAX-14", 51, 50),
            ("SIGRTMAX", 65, 64),
            ("SIGPOLL", 15, 29),
        ] {
            assert_eq!((to_cri(name), to_kernel(name)), (Ok(runtime), Some(kernel)), "{name}");
        }
        for invalid in ["RUNTIME_DEFAULT", "TERM", ""] {
            assert_eq!(
                to_cri(invalid).unwrap_err().to_string(),
                format!("lifecycle.stopSignal: unknown signal {invalid:?}")
            );
        }
    }
}
