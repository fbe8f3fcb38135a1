//! Implements the parts of SPDY/3.1 that exec and attach need: frames and their compressed headers. There is no flow
//! control, because Kubernetes peers do not implement it, and no I/O. [`Decoder`] turns bytes into [`Frame`]s, and
//! [`Encoder`] turns frames into bytes.
//!
//! Sources: draft-mbelshe-httpbis-spdy-00 (framing, header dictionary), RFC 1950 and RFC 1951 (compression).

mod frame;
mod headers;

pub use frame::{Decoder, Encoder, Frame};

/// A SPDY protocol violation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("unsupported SPDY version {0}; expected version 3")]
    Version(u16),
    #[error("control frame too long: {0} bytes")]
    TooLong(usize),
    #[error("truncated control frame")]
    Short,
    /// Headers that cannot be decompressed or read.
    #[error("headers: {0}")]
    Headers(&'static str),
}
