//! The result of a boot step.

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Linux(#[from] linux::Error),
    #[error("{0}")]
    Other(String),
}

/// On success, a summary for the console and the boot report.
pub type Outcome = Result<String, Error>;
