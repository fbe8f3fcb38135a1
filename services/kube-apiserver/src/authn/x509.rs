//! Client certificate authentication: the common name is the user and the organizations are the groups. The fingerprint
//! becomes the credential ID for audit events and reviews.

use x509_parser::prelude::{FromDer, X509Certificate};

use crate::user::{CREDENTIAL_ID, UserInfo};

/// OID of the subject attribute that holds the user's UID, under Kubernetes' IANA enterprise number.
const UID: &str = "1.3.6.1.4.1.57683.2";

/// Returns the user of a verified DER certificate, or `None` if it has no common name or several UIDs.
pub fn user(certificate: &[u8]) -> Option<UserInfo> {
    let identity = pki::peer_identity(certificate).ok()?;
    if identity.common_name.is_empty() {
        return None;
    }
    let mut user = UserInfo::authenticated(identity.common_name, identity.organizations);
    user.uid = uid(certificate)?;
    user.extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("X509SHA256={}", pki::fingerprint(certificate))]);
    Some(user)
}

/// Returns the subject's UID: empty if absent, `None` if invalid or repeated.
fn uid(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let mut uids = certificate.subject().iter_attributes().filter(|part| part.attr_type().to_id_string() == UID);
    let Some(first) = uids.next() else { return Some(String::new()) };
    let uid = first.as_str().ok().filter(|uid| !uid.is_empty())?;
    uids.next().is_none().then(|| uid.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;

    /// Certificate for jane with the UID u-1.
    const ONE: &str = "MIIBQjCB6QIUXnI1CC0U2DWFeMrbSLfv+77GtcMwCgYIKoZIzj0EAwIwIzENMAsGA1UEAwwEamFuZTESMBAGCSsGAQQBg8JTAgwDdS0xMCAXDTI2MTIxODE1MDE0M1oYDzIxMjYxMTI0MTUwMTQzWjAjMQ0wCwYDVQQDDARqYW5lMRIwEAYJKwYBBAGDwlMCDAN1LTEwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAT5ORdbtJrxlQgEoHXm9nfQL+670oWbM3OTYX25XVmwdfZpN7BrVsIb48UuHAVGJI5qvYCYhHszno6QqTpZPO+YMAoGCCqGSM49BAMCA0gAMEUCIG9BITyWm30KEODLbdF4gk36GJ3ynyI/Z4nD8YXB4nfwAiEA3NMUUEraZjvC70B+AyI9W1SNLlfLEbkQeYx5rscZOSk=";
    /// Certificate for jane with the UIDs u-1 and u-2.
    const TWO: &str = "MIIBajCCARECFEhzzwKlq/gKGjfVJYXQ3OKp4XkaMAoGCCqGSM49BAMCMDcxDTALBgNVBAMMBGphbmUxEjAQBgkrBgEEAYPCUwIMA3UtMTESMBAGCSsGAQQBg8JTAgwDdS0yMCAXDTI2MTIxODE1MDE0M1oYDzIxMjYxMTI0MTUwMTQzWjA3MQ0wCwYDVQQDDARqYW5lMRIwEAYJKwYBBAGDwlMCDAN1LTExEjAQBgkrBgEEAYPCUwIMA3UtMjBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABPk5F1u0mvGVCASgdeb2d9Av7rvShZszc5NhfbldWbB19mk3sGtWwhvjxS4cBUYkjmq9gJiEezOejpCpOlk875gwCgYIKoZIzj0EAwIDRwAwRAIgCGswY265Jo8XDfUr6c+O/pWMbIgngofYVxcu3Rt7MFQCIDfF1TihGmsGfEqckbIIQRU4CVh1N/ksIBkErq9Yv1U8";

    #[test]
    fn a_certificate_may_hold_one_uid() {
        let read = |text: &str| user(&STANDARD.decode(text).expect("base64"));
        let jane = read(ONE).expect("somebody");
        assert_eq!((jane.name.as_str(), jane.uid.as_str()), ("jane", "u-1"));
        assert!(read(TWO).is_none());
    }
}
