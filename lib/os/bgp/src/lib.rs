//! A BGP speaker that only announces routes, with Bidirectional Forwarding Detection (BFD) to detect dead peers. It
//! connects to its peers and does not listen.
//!
//! It must never install or keep a route that a peer sends. Start reading at [`Speaker`].
//!
//! Connecting to a peer needs no privilege. Unnumbered peers, which are found by their router advertisements, need
//! `CAP_NET_RAW`. BFD needs UDP port 3784 to be free.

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
