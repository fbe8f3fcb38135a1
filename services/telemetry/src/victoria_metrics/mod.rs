//! The VictoriaMetrics that each control plane can run. Every node writes to all of them ([`writers`]), through the
//! [`proxy`] that stands before each.

pub mod proxy;
pub mod writers;

/// On the port of `telemetry`. Also the non-resource URL that readers need the right to get.
pub const PREFIX: &str = "/victoria-metrics";
const WRITE: &str = "/api/v1/write";
