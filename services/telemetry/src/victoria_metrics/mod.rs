//! Support for the optional VictoriaMetrics server on each control-plane node.
//!
//! Every node sends its samples to all these servers by remote write ([`writers`]). VictoriaMetrics listens only on
//! loopback, so writes and queries pass through the [`proxy`] in the `telemetry` process of the same node.

pub mod proxy;
pub mod writers;

/// The path prefix of the proxy on the port of `telemetry`. Readers need `get` on this non-resource URL.
pub const PREFIX: &str = "/victoria-metrics";
/// The path for remote write, below [`PREFIX`].
const WRITE: &str = "/api/v1/write";
