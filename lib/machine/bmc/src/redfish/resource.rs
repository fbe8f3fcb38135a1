//! Extracts the few properties that we need from Redfish resources. They are read from untyped JSON, because on real
//! BMCs any property may be missing, null or of the wrong type.

use serde_json::Value;

use crate::{Action, Error, Power, identity};

/// The maximum number of characters that are kept of a BMC's error message.
const MESSAGE_MAX: usize = 200;

/// Returns the path of a resource, or of the resource that a link refers to.
pub fn link(value: &Value) -> Option<&str> {
    value["@odata.id"].as_str()
}

pub fn members(collection: &Value) -> Vec<&str> {
    collection["Members"].as_array().into_iter().flatten().filter_map(link).collect()
}

/// Returns the path of the only system in a collection. If there are several, as in a blade enclosure, this fails: a
/// guess could switch off the wrong server.
pub fn only_system(collection: &Value) -> Result<&str, Error> {
    let has_more_pages = collection["Members@odata.nextLink"].is_string();
    match members(collection)[..] {
        [] => Err(Error::Malformed("lists no system")),
        [system] if !has_more_pages => Ok(system),
        _ => Err(Error::Invalid { field: "url", reason: "the BMC has several systems: add /redfish/v1/Systems/ID" }),
    }
}

pub fn power(system: &Value) -> Result<Power, Error> {
    match system["PowerState"].as_str() {
        Some("On" | "Paused") => Ok(Power::On),
        Some("Off") => Ok(Power::Off),
        Some("PoweringOn" | "PoweringOff") => Ok(Power::Changing),
        _ => Err(Error::Malformed("has no known PowerState")),
    }
}

/// Returns the path of the reset action and the `ResetType` to send to it.
pub fn reset(system: &Value, action: Action) -> Result<(&str, &'static str), Error> {
    let reset = &system["Actions"]["#ComputerSystem.Reset"];
    let allowed = reset["ResetType@Redfish.AllowableValues"].as_array();
    let allows = |kind: &str| allowed.into_iter().flatten().any(|allowed| allowed == kind);
    let kind = match action {
        Action::On if allows("ForceOn") && !allows("On") => "ForceOn",
        Action::On => "On",
        Action::ForceOff => "ForceOff",
        // PushPowerButton is not used as a fallback, because it would start a machine that has just powered off.
        Action::SoftOff => "GracefulShutdown",
    };
    Ok((reset["target"].as_str().ok_or(Error::Malformed("has no action ComputerSystem.Reset"))?, kind))
}

/// Returns the values of `If-Match` to try, in order. No single value works with every vendor, so a weak ETag
/// is also tried without its prefix `W/`.
pub fn preconditions(etag: Option<&str>) -> Vec<&str> {
    let Some(etag) = etag else { return vec!["*"] };
    match etag.strip_prefix("W/") {
        Some(strong) => vec![etag, strong, "*"],
        None => vec![etag, "*"],
    }
}

/// Returns the system's UUID in each byte order that a BMC may have used.
pub fn uuids(system: &Value) -> Vec<String> {
    let uuid = system["UUID"].as_str().and_then(|text| uuid::Uuid::try_parse(text).ok());
    uuid.map(|uuid| identity::byte_orders(uuid.into_bytes())).unwrap_or_default()
}

pub fn macs(interface: &Value) -> impl Iterator<Item = String> {
    let texts = ["PermanentMACAddress", "MACAddress"].into_iter().filter_map(|name| interface[name].as_str());
    texts.filter_map(identity::mac).map(|mac| mac.map(|byte| format!("{byte:02x}")).join(":"))
}

/// Describes a failure by its status and the most specific text in its body.
pub fn error_message(status: http::StatusCode, body: &Value) -> String {
    let detail = &body["error"]["@Message.ExtendedInfo"][0];
    let texts = [&detail["Message"], &detail["MessageId"], &body["error"]["message"]];
    let Some(text) = texts.into_iter().find_map(Value::as_str) else { return status.to_string() };
    format!("{status}: {}", text.chars().filter(|c| !c.is_control()).take(MESSAGE_MAX).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_resources() {
        let seeds = [
            r#"{"Members":[{"@odata.id":"/1"}],"PowerState":"Off","MACAddress":"52-54-00-AB-CD-EF"}"#,
            r##"{"UUID":"00112233-4455-6677-8899-aabbccddeeff","Actions":{"#ComputerSystem.Reset":{"target":"/r"}}}"##,
            r#"{"error":{"message":"no","@Message.ExtendedInfo":[{"Message":"\u001b[2J\n"}]}}"#,
        ];
        fuzzing::check(10_000, &seeds, |input| {
            let Ok(value) = serde_json::from_slice::<Value>(input) else { return false };
            let _ = (only_system(&value), power(&value), reset(&value, Action::On), uuids(&value));
            // Six pairs of digits and five colons make 17 characters.
            assert!(macs(&value).all(|mac| mac.len() == 17));
            assert!(!error_message(http::StatusCode::CONFLICT, &value).contains(char::is_control));
            true
        });
    }
}
