//! Ingress and Gateway API.

pub mod gateway;
pub mod gateway_annotations;
pub mod gateway_parity;
pub mod gateway_tenants;
