//! Read-only views of the machine: health checks, metrics, the dashboard and events.

pub(crate) mod display;
pub(crate) mod health;
pub(crate) mod metrics;
pub(crate) mod service_events;
pub(crate) mod summary;
