//! The errors that end a BGP session or keep it from starting.

use std::io;

use crate::message::Notification;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("there is no such link")]
    NoLink,
    #[error("no router advertisement arrives on the link")]
    NoRouter,
    #[error("cannot look for a router (check that the link is up and has IPv6 enabled): {0}")]
    Discovery(io::Error),
    #[error("connecting timed out: the peer is unreachable, or the password is wrong or missing on one side")]
    Timeout,
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("the peer closed the connection")]
    Closed,
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error("the peer has AS {found}, not {expected}")]
    PeerAs { found: u32, expected: u32 },
    #[error("sent notification: {0}")]
    Sent(Notification),
    #[error("received notification: {0}")]
    Received(Notification),
}

impl Error {
    /// Returns the NOTIFICATION message to send to the peer for this error, if any.
    pub fn notification(&self) -> Option<Notification> {
        match self {
            Error::PeerAs { .. } => Some(Notification::BAD_PEER_AS),
            Error::Sent(notification) => Some(notification.clone()),
            _ => None,
        }
    }
}
