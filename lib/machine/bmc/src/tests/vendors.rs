//! Tests against a fake Redfish service that imitates the reported quirks of real vendors, and a hostile BMC.
//!
//! `Fake::start` takes the system's JSON and a closure that may override the reply to a request. If the closure returns
//! `None`, the fake replies normally.

use serde_json::{Value, json};

use super::fake::{Fake, RESET, Reply, SYSTEM, SYSTEMS, collection, system};
use super::*;

/// Starts a fake BMC in the given power state that answers requests for `path` with `reply`.
fn answering(power: &str, path: &'static str, reply: Reply) -> Fake {
    Fake::start(system(power), move |request| (request.path == path).then(|| reply.clone()))
}

#[tokio::test]
async fn nothing_is_sent_unless_the_certificate_fingerprint_matches() {
    let fake = Fake::start(system("On"), |_| None);
    let seen = fake.settings.fingerprint.clone();
    let pinned = |fingerprint| bmc(&Settings { fingerprint, ..fake.settings.clone() });
    // A fingerprint has 64 hex digits. Try an empty fingerprint, and a wrong one of the right length.
    for wrong in [String::new(), seen[..32].repeat(2)] {
        assert_eq!(pinned(wrong).power().await, Err(Error::Fingerprint { seen: seen.clone() }));
    }
    let as_openssl_prints = Vec::from_iter((0..32).map(|at| seen[2 * at..][..2].to_uppercase())).join(":");
    assert_eq!(pinned(as_openssl_prints).power().await, Ok(Power::On));
    // Only the last call got through. It reads the collection of systems and then the system.
    assert_eq!(fake.requests.try_iter().count(), 2);
}

#[tokio::test]
async fn a_copy_of_the_certificate_without_its_key_gets_nothing() {
    // The fake presents the real certificate, but signs with an unrelated key.
    let [real, unrelated] = [(); 2].map(|()| daemon::tls::certified_key(&certificate().0).unwrap());
    let fake = Fake::with_key(rustls::sign::CertifiedKey::new(real.cert, unrelated.key), system("Off"), |_| None);
    assert!(matches!(bmc(&fake.settings).power().await, Err(Error::Unreachable(_))));
    assert_eq!(fake.requests.try_iter().count(), 0);
}

#[tokio::test]
async fn only_the_power_state_off_counts_as_off() {
    let changing = Some(Power::Changing);
    let cases = [("Off", Some(Power::Off)), ("PoweringOff", changing), ("Paused", Some(Power::On)), ("Unknown", None)];
    for (state, power) in cases {
        assert_eq!(bmc(&Fake::start(system(state), |_| None).settings).power().await.ok(), power, "{state}");
    }
}

#[tokio::test]
async fn error_replies_count_as_success_if_the_power_state_is_reached() {
    let success = json!({"error": {"@Message.ExtendedInfo": [{"MessageId": "Base.1.4.Success"}]}});
    // iLO is HPE's BMC, and iDRAC is Dell's. iLO wraps even a success in an object named `error`.
    for (quirk, power, action, reply, reset_type) in [
        ("iLO's success", "On", Action::SoftOff, ("200 OK", success), "GracefulShutdown"),
        ("iLO when off", "Off", Action::ForceOff, ("400 Bad Request", Value::Null), "ForceOff"),
        ("iDRAC when on", "On", Action::On, ("409 Conflict", Value::Null), "On"),
    ] {
        let fake = answering(power, RESET, reply);
        assert_eq!(bmc(&fake.settings).set_power(action).await, Ok(()), "{quirk}");
        assert_eq!(fake.reset_types(), [reset_type], "{quirk}");
    }
}

#[tokio::test]
async fn power_on_is_retried_after_a_conflict() {
    // Just after a power-off, iDRAC 10 rejects the first request to power on.
    let mut error_reply = Some(("409 Conflict", Value::Null));
    let fake = Fake::start(system("Off"), move |request| if request.path == RESET { error_reply.take() } else { None });
    assert_eq!(bmc(&fake.settings).set_power(Action::On).await, Ok(()));
    assert_eq!(fake.reset_types(), ["On", "On"]);
}

#[tokio::test]
async fn a_persistent_error_has_a_short_message() {
    let fake = answering("PoweringOff", RESET, ("409 Conflict", json!({"error": {"message": "no\n".repeat(500)}})));
    // Control characters are removed, and the message is cut to 200 characters.
    let expected = Error::Refused(format!("409 Conflict: {}", "no".repeat(100)));
    assert_eq!(bmc(&fake.settings).set_power(Action::ForceOff).await, Err(expected));
    assert_eq!(fake.reset_types().len(), 1 + RETRIES);
}

#[tokio::test]
async fn a_wrong_password_is_tried_once() {
    let fake = answering("On", SYSTEMS, ("401 Unauthorized", Value::Null));
    assert_eq!(bmc(&fake.settings).set_power(Action::ForceOff).await, Err(Error::Unauthorized));
    assert_eq!(fake.requests.try_iter().count(), 1);
}

#[tokio::test]
async fn if_match_values_are_tried_until_the_bmc_accepts_one() {
    // The values of `If-Match` are in the order in which the client tries them: no header, the system's weak ETag, that
    // ETag without `W/`, and the wildcard. The fake accepts only `wanted`.
    for (tries, wanted) in (1..).zip([None, Some("W/\"1\""), Some("\"1\""), Some("*")]) {
        let fake = Fake::start(system("On"), move |request| {
            let status = if request.if_match.is_some() { "412 Failed" } else { "428 Required" };
            (request.path == RESET && request.if_match.as_deref() != wanted).then_some((status, Value::Null))
        });
        assert_eq!(bmc(&fake.settings).set_power(Action::ForceOff).await, Ok(()));
        assert_eq!(fake.reset_types().len(), tries);
    }
}

#[tokio::test]
async fn force_on_is_used_if_on_is_not_allowed() {
    let mut system = system("Off");
    system["Actions"]["#ComputerSystem.Reset"]["ResetType@Redfish.AllowableValues"] = json!(["ForceOn"]);
    let fake = Fake::start(system, |_| None);
    bmc(&fake.settings).set_power(Action::On).await.unwrap();
    assert_eq!(fake.reset_types(), ["ForceOn"]);
}

#[tokio::test]
async fn unusable_answers_are_errors() {
    let paged = json!({"Members": [{"@odata.id": SYSTEM}], "Members@odata.nextLink": "/more"});
    for (path, reply, expected) in [
        (SYSTEMS, ("200 OK", collection(&[SYSTEM, "/2"])), "url: the BMC has several systems"),
        (SYSTEMS, ("200 OK", paged), "several systems"),
        (SYSTEMS, ("200 OK", json!({"Members": null})), "lists no system"),
        // Appended to the BMC's address, this link would send the request to another host.
        (SYSTEMS, ("200 OK", collection(&["@127.0.0.2/"])), "invalid link"),
        // The limit for a response is 256 KiB.
        (SYSTEM, ("200 OK", json!("x".repeat(300_000))), "too large"),
        (SYSTEM, ("200 OK", json!([])), "no action"),
        (SYSTEM, ("308 Moved\r\nLocation: http://127.0.0.1:1/", Value::Null), "redirect"),
        (RESET, ("302 Found\r\nLocation: /redfish/v1/Systems", Value::Null), "redirect"),
    ] {
        let error = bmc(&answering("On", path, reply).settings).set_power(Action::ForceOff).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{expected}: {error}");
    }
}

#[tokio::test]
async fn the_identity_has_the_uuid_and_macs_that_the_bmc_reports() {
    let bare = Fake::start(json!({"UUID": ""}), |_| None);
    assert_eq!(bmc(&bare.settings).identity().await, Ok(Identity::default()));
    // Columns: the reply for the collection of NICs, and the MAC addresses found (`None` is an error).
    for (nics, macs) in [
        (("404 Not Found", Value::Null), Some("")),
        (("200 OK", json!({"Members": null})), Some("")),
        (("200 OK", collection(&["/gone", "/nic"])), Some(MAC)),
        (("200 OK", collection(&["/nic"; 1000])), Some(MAC)),
        // If a transient failure counted as an empty list, it could hide that this is the wrong machine.
        (("503 Busy", Value::Null), None),
    ] {
        let system = json!({"UUID": UUID.to_uppercase(), "EthernetInterfaces": {"@odata.id": "/nics"}});
        // The current address is all zeros, so only the permanent address counts. It is `MAC` in another notation.
        let nic = json!({"MACAddress": "00:00:00:00:00:00", "PermanentMACAddress": "52-54-00-AB-CD-EF"});
        let fake = Fake::start(system, move |request| match request.path.as_str() {
            "/nics" => Some(nics.clone()),
            "/nic" => Some(("200 OK", nic.clone())),
            _ => None,
        });
        let identity = bmc(&fake.settings).identity().await.ok();
        assert!(identity.iter().all(|identity| identity.uuids[0] == UUID));
        assert_eq!(identity.map(|identity| identity.macs.concat()).as_deref(), macs);
        // At most 32 NICs are read, even if the BMC lists 1,000. The bound allows for a few other requests.
        assert!(fake.requests.try_iter().count() < 40);
    }
}
