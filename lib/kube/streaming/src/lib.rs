//! Translates exec, attach and port-forward streams between a WebSocket client and a backend that speaks SPDY/3.1
//! (KEP-4006). The kubelet does this in front of the container runtime. The API server does it in front of a kubelet
//! that does not declare WebSocket support.
//!
//! This crate implements only these protocols, and must never open connections or authorize requests. Start reading at
//! [`translate`].

mod spdy;
pub mod translate;
pub mod tunnel;
pub mod websocket;
