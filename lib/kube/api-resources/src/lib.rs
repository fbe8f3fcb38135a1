//! The Kubernetes resource model: the built-in resources with their defaulting, validation and encodings.
//!
//! This crate does no I/O: HTTP, admission and storage belong to `kube-apiserver`.
//!
//! Start reading at [`resource`] (the description of a resource), then `table` (the built-in ones), [`strategy`]
//! (create, update and delete rules per kind) and [`registry`] (the set that a server currently serves).

mod apiextensions;
pub mod custom;
#[cfg(test)]
mod defaulting_tests;
pub mod discovery;
pub mod errors;
pub mod generic;
mod internal;
pub mod openapi;
pub mod ordered;
pub mod patch;
pub mod printers;
pub mod protobuf;
pub mod registry;
pub mod resource;
pub mod strategy;
pub mod structural;
mod table;
mod version;
pub mod warnings;
