//! Exec, attach and port-forward between a WebSocket client and a backend that speaks SPDY/3.1 (KEP-4006). The kubelet
//! does this before the container runtime, and the API server before a kubelet that does not declare that it can.
//!
//! Owns these protocols. Must never dial or authorize. Start reading at [`translate`].

mod spdy;
pub mod translate;
pub mod tunnel;
pub mod websocket;
