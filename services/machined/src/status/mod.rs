//! Read-only views of the machine: health checks, metrics, the dashboard on its display, and the events of services.

pub(crate) mod display;
pub(crate) mod health;
pub(crate) mod metrics;
pub(crate) mod service_events;
pub(crate) mod summary;
