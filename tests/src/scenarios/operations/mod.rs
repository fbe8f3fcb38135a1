//! Looking at machines and operating them, with our tools and those of a site.

pub mod autoscaling;
pub mod commands;
pub mod documents;
pub mod fleet;
pub mod health;
pub mod inspect;
pub mod machine;
pub mod mistakes;
pub mod monitoring;
pub mod refusals;
pub mod reset;
pub mod site;
pub mod tools;
pub mod top;
pub mod ui;
