//! Who gets in: strangers only within bounds, the owner even after the CAs have expired, and former machines never.

mod expired_ca;
pub mod revocation;
mod strangers;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use qemu::{Size, up};
use serde_json::Value;

use crate::context::Context;

const LIMIT: Duration = Duration::from_secs(60);

/// Runs on a separate cluster.
pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2epeers", Size { control_planes: 1, workers: 1 }, |context| {
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        strangers::run(context)?;
        revocation::run(context)?;
        expired_ca::run(context)?;
        revocation::by_name(context)
    })
}

/// Loads the CA at a JSON pointer into the control plane's first configuration.
fn authority(context: &Context, pointer: &str) -> Result<pki::Ca> {
    let config: Value = serde_json::from_slice(&std::fs::read(context.cluster.machine_config(context.node()))?)?;
    let pem = |field: &str| -> Result<String> {
        let text = config.pointer(pointer).and_then(|ca| ca[field].as_str()).context("no such CA")?;
        Ok(String::from_utf8(STANDARD.decode(text)?)?)
    };
    Ok(pki::Ca::from_pem(&pem("crt")?, &pem("key")?)?)
}
