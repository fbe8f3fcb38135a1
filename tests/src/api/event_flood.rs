//! A flood of Events is refused before the store's quota stops all writes.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use base64::Engine as _;
use client::resource::{CONFIGMAPS, EVENTS};
use serde_json::json;

use crate::support::stack::Stack;

pub const QUOTA_BYTES: usize = 24 << 20;
const EVENT_BYTES: usize = 100_000;
const NAMESPACE: Option<&str> = Some("default");
/// Longer than the server takes the store's size for known.
const PAUSE: Duration = Duration::from_millis(1100);

pub async fn run(stack: Stack) -> Result<()> {
    let client = stack.client()?;
    let (mut written, mut is_refused) = (0, false);
    while written < 2 * QUOTA_BYTES {
        // The store compresses.
        let mut noise = vec![0; EVENT_BYTES / 4 * 3];
        aws_lc_rs::rand::fill(&mut noise)?;
        let event = json!({"metadata": {"generateName": "flood-"}, "message": base64::prelude::BASE64_STANDARD.encode(noise),
            "involvedObject": {"kind": "Pod", "namespace": "default", "name": "p"}});
        match client.create(EVENTS, NAMESPACE, &event).await {
            Ok(_) => (written, is_refused) = (written + EVENT_BYTES, false),
            Err(error) if !error.to_string().contains("Events may fill the store only to 70 %") => bail!(error),
            Err(_) if std::mem::replace(&mut is_refused, true) => break,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
    ensure!((QUOTA_BYTES / 2..2 * QUOTA_BYTES).contains(&written), "{written} bytes of Events were taken");
    let other = json!({"metadata": {"name": "other"}, "data": {"text": "x".repeat(EVENT_BYTES)}});
    Ok(client.create(CONFIGMAPS, NAMESPACE, &other).await.map(drop)?)
}
