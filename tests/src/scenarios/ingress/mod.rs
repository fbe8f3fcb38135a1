//! Ingress and Gateway API.

pub mod gateway;
pub mod gateway_annotations;
pub mod gateway_parity;
mod gateway_sizing;
pub mod gateway_tenants;
