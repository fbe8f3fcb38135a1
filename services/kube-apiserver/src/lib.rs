//! The Kubernetes API server, process `kube-apiserver`.
//!
//! It owns the Kubernetes API on :6443: TLS, authentication, authorization, admission, the generic verbs for every
//! registered resource, and the watch caches over an etcd v3 store. No other component reads or writes objects in the
//! store. It must never let a request bypass the handler chain or keep state that is not in the store. Per-kind
//! behaviour belongs in [`api_resources`].
//!
//! Start reading at [`server`] (the handler chain), then [`endpoints`] (the verbs) and [`storage`] (keys, transactions,
//! watch cache).
//!
//! Imports point one way: [`server`] → [`telemetry`] → [`endpoints`], [`bootstrap`] → [`admission`] → [`context`] →
//! [`state`] → the subsystems that the state holds.

mod admission;
mod admission_config;
mod aggregator;
mod allocator;
mod apiextensions;
mod audit;
mod authn;
mod authz;
mod beat;
mod bootstrap;
mod cache_controller;
mod config;
mod config_file;
mod context;
mod endpoints;
mod flowcontrol;
mod kube_state;
mod metrics;
mod node_certificate;
mod pod_security;
mod proxy;
mod request_info;
mod server;
mod state;
mod storage;
mod telemetry;
#[cfg(test)]
mod testing;
mod tokens;
mod transport;
mod user;
mod watched_file;
mod webhook;

pub use server::run;
