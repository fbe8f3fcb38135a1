//! How a machine gets its configuration, and what the settings do.

pub mod apply;
pub mod configuration;
pub mod no_cloud;
pub mod settings;
pub mod stored_config;
pub mod telemetry;
