//! Failures of a call, worded as Go's HTTP client and client-go word them, since users search for these texts.

use crate::proxy::backend::errno;
use apimachinery::tree::str_at;
use serde_json::Value;
use std::error::Error as _;
use std::net::SocketAddr;

/// Bytes of an unexpected response that are quoted.
const MAX_QUOTED: usize = 2048;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("unparsable URL: {0}")]
    Url(String),
    #[error("unable to load root certificates: unable to parse bytes as PEM block")]
    CaBundle,
    #[error("unable to load the credentials: {0}")]
    Credentials(String),
    #[error("service {0:?} not found")]
    ServiceNotFound(String),
    #[error("no service port {1} found for service {0:?}")]
    ServicePort(String, u16),
    #[error("no endpoints available for service {0:?}")]
    NoEndpoints(String),
    #[error("{0}")]
    Storage(String),
    #[error("dial tcp: lookup {0}: no such host")]
    Lookup(String),
    #[error("dial tcp {0}: connect: {1}")]
    Connect(SocketAddr, String),
    #[error("dial tcp {0}: i/o timeout")]
    ConnectTimeout(SocketAddr),
    #[error("net/http: TLS handshake timeout")]
    HandshakeTimeout,
    #[error("tls: failed to verify certificate: {0}")]
    Certificate(String),
    #[error("http: server gave HTTP response to HTTPS client")]
    NotTls,
    /// The connection broke, or the peer violated TLS or HTTP.
    #[error("{0}")]
    Transport(String),
    #[error("context deadline exceeded")]
    Deadline,
    #[error("Post {0:?}: {1}")]
    Post(String, Box<Error>),
    /// The server answered with this HTTP status, which is not a success.
    #[error("{1}")]
    Status(u16, String),
}

impl From<daemon::web::Error> for Error {
    fn from(error: daemon::web::Error) -> Self {
        Self::Transport(error.to_string())
    }
}

impl Error {
    /// Describes a failed handshake, read or write.
    pub(super) fn of_io(error: &std::io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::Other(refusal)) => Self::Certificate(refusal.to_string()),
            Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => Self::NotTls,
            Some(rustls::Error::AlertReceived(alert)) => Self::Transport(format!("remote error: tls: {alert:?}")),
            Some(other) => Self::Transport(format!("tls: {other}")),
            None if error.kind() == std::io::ErrorKind::UnexpectedEof => Self::Transport("EOF".into()),
            None => Self::Transport(errno(error)),
        }
    }

    /// Finds the most telling cause of a failed exchange.
    pub(super) fn of_exchange(error: &hyper_util::client::legacy::Error) -> Self {
        let known = std::iter::successors(error.source(), |cause| (*cause).source()).find_map(|cause| {
            let closed = cause.downcast_ref().is_some_and(hyper::Error::is_incomplete_message);
            let own = cause.downcast_ref::<Self>().cloned().or_else(|| cause.downcast_ref().map(Self::of_io));
            own.or_else(|| closed.then(|| Self::Transport("EOF".into())))
        });
        known.unwrap_or_else(|| Self::Transport(daemon::chain(error)))
    }

    /// Describes an unsuccessful response by the Status in its body, or else by its code.
    pub(super) fn of_response(code: u16, content_type: &str, body: &[u8]) -> Self {
        let status: Value = serde_json::from_slice(body).unwrap_or_default();
        if status["kind"] == "Status" && status["status"] == "Failure" {
            return Self::Status(code, str_at(&status, &["message"]).to_owned());
        }
        let text = String::from_utf8_lossy(&body[..body.len().min(MAX_QUOTED)]);
        let text = if content_type.is_empty() || content_type.starts_with("text/") { text.trim() } else { "unknown" };
        let message = match code {
            400 => "the server rejected our request for an unknown reason",
            401 => "the server has asked for the client to provide credentials",
            404 => "the server could not find the requested resource",
            405 => "the server does not allow this method on the requested resource",
            406 if matches!(text, "" | "unknown") => {
                "the server was unable to respond with a content type that the client supports"
            }
            403 | 406 | 415 => text,
            409 => "the server reported a conflict",
            422 => "the server rejected our request due to an error in our request",
            429 => "the server has received too many requests and has asked us to try again later",
            503 => "the server is currently unable to handle the request",
            504 => {
                "the server was unable to return a response in the time allotted, but may still be processing the \
                 request"
            }
            500.. => &format!("an error on the server ({text:?}) has prevented the request from succeeding"),
            _ => &format!("the server responded with the status code {code} but did not return more information"),
        };
        Self::Status(code, message.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsuccessful_responses_read_as_in_client_go() {
        let status = r#"{"kind":"Status","apiVersion":"v1","status":"Failure","message":"busy"}"#;
        let table = [
            (404, "text/plain", "404 page not found\n", "the server could not find the requested resource"),
            (403, "", " no\n", "no"),
            (
                500,
                "text/plain",
                "oops\n",
                "an error on the server (\"oops\") has prevented the request from succeeding",
            ),
            (502, "image/png", "x", "an error on the server (\"unknown\") has prevented the request from succeeding"),
            (500, "application/json", status, "busy"),
            (418, "", "", "the server responded with the status code 418 but did not return more information"),
        ];
        for (code, content_type, body, want) in table {
            assert_eq!(Error::of_response(code, content_type, body.as_bytes()).to_string(), want);
        }
    }
}
