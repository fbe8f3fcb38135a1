//! A BGP speaker that only announces, with BFD. It connects to its peers and does not listen.
//!
//! It must never install or keep a route that a peer sends. Start reading at [`Speaker`].
//!
//! Port 179 needs no privilege; unnumbered peers need `CAP_NET_RAW`, and BFD needs UDP port 3784.

mod bfd;
mod config;
mod error;
mod message;
mod neighbour;
mod peer;
mod route;
mod session;
mod socket;
mod speaker;
mod status;
#[cfg(test)]
mod tests;

pub use config::{Bfd, Config, Peer, Remote, Stop};
pub use route::{Community, Route};
pub use speaker::Speaker;
pub use status::{BfdState, State, Status};
