//! Errors of the `server` module.

/// An invalid query string. The message is the body of the 400 response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    #[error("{key}: {value:?} is not a time of RFC 3339")]
    InvalidTime { key: String, value: String },
    #[error("query: {value:?} is not the name of a service")]
    InvalidService { value: String },
    #[error("tailLines: {value:?} is not a number from 0 to {limit}")]
    InvalidTailLines { value: String, limit: usize },
    #[error("boot: only logs of the current boot, 0, can be told apart")]
    UnsupportedBoot,
    #[error("{key}: unknown option")]
    UnknownOption { key: String },
    #[error("sinceTime must not be after untilTime")]
    InvertedTimeRange,
    #[error("you must specify at least 1 of stdin, stdout, stderr")]
    NoStreams,
    #[error("unable to parse {value:?} as a port")]
    InvalidPort { value: String },
}
