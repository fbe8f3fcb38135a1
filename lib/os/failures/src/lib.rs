//! How errors are passed on, printed and retried. Services reach these items through the crate `daemon`.
//!
//! This crate must build on every system that runs cortenctl. Start reading at [`chain`] and [`backoff`].

pub mod backoff;

/// An error that callers report, but do not tell apart from others.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Formats an error chain on one line, omitting repeated causes.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}
