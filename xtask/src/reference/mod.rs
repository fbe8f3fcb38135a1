//! Generates the pages of `docs/reference/` whose facts come from several crates.

mod custom_resources;
mod metrics;
