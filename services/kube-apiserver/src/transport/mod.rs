//! HTTP helpers that need no server state: bodies, query strings, content negotiation, responses and WebSockets.

pub mod body;
pub mod negotiate;
pub mod query;
pub mod respond;
pub mod websocket;
