//! Kubernetes objects as dynamic data: metadata, times, quantities, selectors, names, the schema table, and the
//! algorithms that use it (strict decoding, pruning, defaulting, patching).
//!
//! Pure logic: must never do IO, start tasks, keep state besides the loaded schema table, or contain rules of a
//! particular kind.
//!
//! Start reading at [`schema`] (the table and how to walk it), then [`strict`] (text to object) and [`patch`].

pub mod config_file;
pub mod cron;
pub mod defaults;
pub mod duration;
pub mod field_mask;
pub mod fields;
pub mod go_json;
pub mod intstr;
pub mod level;
pub mod managed;
pub mod meta;
pub mod names;
pub mod patch;
#[cfg(test)]
mod properties;
pub mod quantity;
mod rfc3339;
pub mod schema;
pub mod selector;
pub mod strconv;
pub mod strict;
pub mod time;
pub mod tree;
pub mod yaml;

/// A JSON object with its keys in order.
pub type Map = serde_json::Map<String, serde_json::Value>;
