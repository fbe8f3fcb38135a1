//! Sets the Redfish boot override, so that a server's next start is a network boot with UEFI.
//!
//! Vendors differ in which resource holds the override and which properties they accept together. So several variants
//! are tried, and the override counts as set only when it has been read back.

use http::Method;
use serde_json::{Value, json};

use super::connection::Connection;
use super::resource;
use crate::Error;

const TARGET: &str = "BootSourceOverrideTarget";
const ENABLED: &str = "BootSourceOverrideEnabled";
const MODE: &str = "BootSourceOverrideMode";
/// The properties to set. We ask for `Once` rather than `Continuous`, because some BMCs lack `Continuous`, and because
/// a continuous override would stay in effect after the installation.
const WANTED: [(&str, &str); 3] = [(TARGET, "Pxe"), (ENABLED, "Once"), (MODE, "UEFI")];

pub async fn from_network(connection: &Connection<'_>, system: &Value) -> Result<(), Error> {
    let path = resource::link(system).ok_or(Error::Malformed("has no @odata.id"))?;
    let outcome = set(connection, path).await;
    // If the system itself rejects the change, try its settings resource. AMI's firmware has that resource at `…/SD`,
    // but does not always link to it.
    let ami_path = format!("{}/SD", path.trim_end_matches('/'));
    let settings = resource::link(&system["@Redfish.Settings"]["SettingsObject"]).unwrap_or(&ami_path);
    match outcome {
        Err(Error::Refused(_)) => set(connection, settings).await.or(outcome),
        _ => outcome,
    }
}

/// Sets the override on the resource at `path`.
async fn set(connection: &Connection<'_>, path: &str) -> Result<(), Error> {
    let mut current = connection.get(path).await?.success()?;
    let mut first_error = None;
    // Try subsets of the properties. AMI and ASRock need all three together, whereas HPE rejects some. Other BMCs
    // switch to Legacy mode when they get a target, so the last attempt sends the mode alone.
    let [target, enabled, mode] = WANTED;
    for properties in [&[target, enabled, mode][..], &[target, enabled], &[target], &[mode]] {
        let boot: Value = properties.iter().copied().collect();
        match connection.write(Method::PATCH, path, &json!({"Boot": boot}), current.etag.as_deref()).await {
            Ok(()) => {
                current = connection.get(path).await?.success()?;
                if is_set(&current.body["Boot"]) {
                    return Ok(());
                }
            }
            Err(Error::Refused(message)) => first_error = first_error.or(Some(message)),
            Err(error) => return Err(error),
        }
    }
    Err(Error::Refused(
        first_error.unwrap_or_else(|| "it does not keep the override for a UEFI network boot".to_owned()),
    ))
}

/// Checks the override leniently: `Once` may read back as `Continuous`, and a server without a legacy BIOS may report
/// no mode.
fn is_set(boot: &Value) -> bool {
    boot[TARGET] == "Pxe" && boot[ENABLED] != "Disabled" && boot[MODE] != "Legacy"
}
