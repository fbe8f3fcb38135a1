//! Tests of the boot override against a fake Redfish service that imitates the reported quirks of real vendors.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use super::fake::{Fake, Request, SYSTEM};
use super::*;

/// The path of a settings resource to which the system links.
const SETTINGS: &str = "/elsewhere/Settings";
/// The path at which AMI's firmware has a settings resource without linking to it.
const UNLINKED: &str = "/redfish/v1/Systems/1/SD";
const PROPERTIES: [&str; 3] = ["BootSourceOverrideTarget", "BootSourceOverrideEnabled", "BootSourceOverrideMode"];
/// The values of [`PROPERTIES`] on a server without a boot override.
const FRESH: &str = "None Disabled UEFI";
const BAD: &str = "400 Bad Request";
/// The indexes of the properties in [`PROPERTIES`] and [`Patch::values`].
const TARGET: usize = 0;
const ENABLED: usize = 1;
const MODE: usize = 2;

/// A PATCH request that the fake BMC has received.
struct Patch<'a> {
    /// The new values of [`PROPERTIES`], with `None` for a property that the request omits.
    values: [Option<&'a str>; 3],
    if_match: Option<&'a str>,
    /// The number of earlier PATCH requests.
    number: usize,
}

/// A vendor's quirk. It rejects a PATCH by returning a status, or changes the values that get stored.
type Quirk = fn(&mut Patch<'_>) -> Option<&'static str>;

/// Requests a network boot from a BMC on which only the resource at `writable_path` can be changed. `before` and the
/// result are the values of [`PROPERTIES`], separated by spaces.
async fn set(writable_path: &'static str, before: &str, quirk: Quirk) -> Result<String, Error> {
    let state = Arc::new(Mutex::new(Vec::from_iter(before.split(' ').map(str::to_owned))));
    let stored = Arc::clone(&state);
    let mut patch_numbers = 0..;
    let fake = Fake::start(Value::Null, move |request: &Request| {
        let mut stored = stored.lock().unwrap();
        // Only the system and the writable resource are handled here. `None` selects the fake's default response.
        if request.path != SYSTEM && request.path != writable_path {
            return None;
        }
        // A request without a body is a GET.
        if request.body.is_null() {
            // Only the writable resource shows the properties.
            let values = if request.path == writable_path { stored.clone() } else { Vec::new() };
            let boot: Value = PROPERTIES.into_iter().zip(values).collect();
            let link = json!({"SettingsObject": {"@odata.id": (writable_path == SETTINGS).then_some(SETTINGS)}});
            let body = json!({"@odata.id": request.path, "Boot": boot, "@Redfish.Settings": link});
            // The fake sends the status verbatim, so a header can be appended to it.
            return Some(("200 OK\r\nETag: W/\"1\"", body));
        }
        let values = PROPERTIES.map(|name| request.body["Boot"][name].as_str());
        let number = patch_numbers.next().unwrap();
        let mut patch = Patch { values, if_match: request.if_match.as_deref(), number };
        if let Some(status) = quirk(&mut patch) {
            return Some((status, Value::Null));
        }
        if request.path != writable_path {
            return Some((BAD, Value::Null));
        }
        for (old, new) in stored.iter_mut().zip(patch.values) {
            *old = new.unwrap_or(old).to_owned();
        }
        // HPE's iLO reports success inside an object named `error`.
        Some(("200 OK", json!({"error": {"@Message.ExtendedInfo": [{"MessageId": "Base.1.4.Success"}]}})))
    });
    bmc(&fake.settings).boot_from_network().await?;
    Ok(state.lock().unwrap().join(" "))
}

#[tokio::test]
async fn each_vendor_boots_from_the_network_once() {
    // Columns: the quirk's description, the properties before the request, and the quirk.
    let table: &[(&str, &str, Quirk)] = &[
        ("set to Legacy", "Hdd Continuous Legacy", |_| None),
        ("Supermicro must be told each time", "Pxe Disabled UEFI", |_| None),
        ("AMI and ASRock want all three", FRESH, |patch| patch.values.contains(&None).then_some(BAD)),
        ("HPE refuses the mode", FRESH, |patch| patch.values[MODE].is_some().then_some(BAD)),
        ("HPE takes only the target", FRESH, |patch| {
            let has_more_than_target = patch.values[ENABLED].is_some() || patch.values[MODE].is_some();
            // This BMC enables the override by itself.
            patch.values[ENABLED] = Some("Once");
            has_more_than_target.then_some(BAD)
        }),
        ("no Continuous", FRESH, |patch| (patch.values[ENABLED] == Some("Continuous")).then_some(BAD)),
        ("a target changes the mode", FRESH, |patch| {
            if patch.values[TARGET].is_some() {
                patch.values[MODE] = Some("Legacy");
            }
            None
        }),
        // An attempt sends up to four PATCH requests with different subsets of the properties. This BMC rejects the
        // whole first attempt, so only the retry succeeds.
        ("not during the self-test", FRESH, |patch| (patch.number < 4).then_some(BAD)),
        // The remaining BMCs differ in the `If-Match` header that they accept.
        ("AMI takes only *", FRESH, |patch| (patch.if_match != Some("*")).then_some("412 Failed")),
        ("iLO takes only its ETag", FRESH, |patch| (patch.if_match != Some("W/\"1\"")).then_some("412 Failed")),
        ("no weak ETag", FRESH, |patch| (patch.if_match != Some("\"1\"")).then_some("428 Required")),
        ("no ETag", FRESH, |patch| patch.if_match.is_some().then_some("412 Failed")),
    ];
    for (name, before, quirk) in table {
        assert_eq!(set(SYSTEM, before, *quirk).await.as_deref(), Ok("Pxe Once UEFI"), "{name}");
    }
    for writable_path in [SETTINGS, UNLINKED] {
        assert_eq!(set(writable_path, FRESH, |_| None).await.as_deref(), Ok("Pxe Once UEFI"), "{writable_path}");
    }
}

/// A quirk that accepts a PATCH, but does not store the property at `index`.
fn drop_property(patch: &mut Patch<'_>, index: usize) -> Option<&'static str> {
    patch.values[index] = None;
    None
}

#[tokio::test]
async fn an_override_that_is_not_kept_is_an_error() {
    // Each BMC reports success, but silently drops one of the properties.
    let (target, enabled, mode) = tokio::join!(
        set(SYSTEM, FRESH, |patch| drop_property(patch, TARGET)),
        set(SYSTEM, FRESH, |patch| drop_property(patch, ENABLED)),
        set(SYSTEM, "None Disabled Legacy", |patch| drop_property(patch, MODE)),
    );
    for outcome in [target, enabled, mode] {
        assert!(outcome.unwrap_err().to_string().contains("does not keep"));
    }
    // A denied request is not retried, although a second request would succeed here.
    assert_eq!(
        set(SYSTEM, FRESH, |patch| (patch.number == 0).then_some("403 Forbidden")).await,
        Err(Error::Unauthorized)
    );
}
