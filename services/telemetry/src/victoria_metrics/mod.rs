//! Support for the optional VictoriaMetrics server on each control plane.
//!
//! Every node sends its samples to all of them by remote write ([`writers`]). VictoriaMetrics listens only on loopback,
//! so writes and queries pass through the [`proxy`] in that control plane's `telemetry`.

pub mod proxy;
pub mod writers;

/// The path prefix of the proxy on the port of `telemetry`. Readers need `get` on this non-resource URL.
pub const PREFIX: &str = "/victoria-metrics";
const WRITE: &str = "/api/v1/write";
