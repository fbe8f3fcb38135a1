//! Credentials, hardening, and what strangers and tenants cannot do.

pub mod compromised_node;
pub mod hardening;
pub mod hostile_tenant;
pub mod peers;
pub mod roles;
pub mod rotation;
pub mod secure_boot;
