//! PodCertificateRequests (KEP-4317), and the projections from which kubelets make them. A request never changes, and
//! its status changes once: to Issued, Denied or Failed.

use apimachinery::meta;
use apimachinery::time::parse_rfc3339;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_SIG_ED25519};
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey;

use super::certificate::validate_signer_name;
use super::device_claims::validate_conditions;
use super::hooks::Strategy;
use super::tree::{at, default, has, int_at, items, same, str_at, within};
use super::validation::{dns_subdomain, immutable, qualified_name, validate_annotations, validate_format};
use crate::errors::FieldError;

pub static POD_CERTIFICATE_REQUEST: Strategy = Strategy {
    tracks_generation: false,
    status_reset_metadata: Strategy::CLIENT_METADATA,
    defaults: |request| within(request, "spec", |spec| default(spec, "maxExpirationSeconds", DAY)),
    validate_create,
    validate_update: |errors, sub, new, old| match sub {
        None => immutable(errors, "spec", new.get("spec"), old.get("spec")),
        Some(_) => validate_status(errors, new, old, pki::now()),
    },
    selectable_fields: |request| {
        let labels = ["spec.signerName", "spec.podName", "spec.nodeName"];
        labels.map(|label| (label, str_at(request, &["spec", &label["spec.".len()..]]).to_owned())).into()
    },
    ..Strategy::SPEC_STATUS
};

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
const UID_MAX: usize = 128;
const STUB_MAX: usize = 10 << 10;
const CHAIN_MAX: usize = 100 << 10;
const STUB: &str = "spec.stubPKCS10Request";
const CHAIN: &str = "status.certificateChain";
const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];

/// Returns the type of the condition that has ended the request.
pub(crate) fn outcome(request: &Value) -> Option<&'static str> {
    OUTCOMES.into_iter().find(|kind| meta::is_condition_true(request, kind))
}

/// Returns the most seconds that one may ask of a signer.
fn longest(signer: &str) -> i64 {
    let domain = signer.split('/').next().unwrap_or_default();
    if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") { DAY } else { 91 * DAY }
}

/// Validates a projected source but for its paths.
pub(super) fn validate_projection(errors: &mut Vec<FieldError>, path: &str, source: &Value) {
    let signer = str_at(source, &["signerName"]);
    validate_signer_name(errors, &format!("{path}.signerName"), signer);
    validate_user_annotations(errors, &format!("{path}.userAnnotations"), source.get("userAnnotations"));
    let key_type = str_at(source, &["keyType"]);
    if !pki::PodKey::TYPES.contains(&key_type) {
        errors.push(FieldError::not_supported(format!("{path}.keyType"), key_type, &pki::PodKey::TYPES));
    }
    let (seconds, bound) = match int_at(source, &["maxExpirationSeconds"]) {
        Some(seconds) if seconds < HOUR => (seconds, format!(">= {HOUR}")),
        Some(seconds) if seconds > longest(signer) => (seconds, format!("<= {}", longest(signer))),
        _ => return,
    };
    let detail = format!("if provided, maxExpirationSeconds must be {bound}");
    errors.push(FieldError::invalid(format!("{path}.maxExpirationSeconds"), seconds, detail));
}

fn validate_user_annotations(errors: &mut Vec<FieldError>, path: &str, annotations: Option<&Value>) {
    validate_annotations(errors, path, annotations);
    let keys = annotations.and_then(Value::as_object).into_iter().flatten().map(|(key, _)| key.to_lowercase());
    for key in keys.filter(|key| !key.contains('/') && qualified_name(key).is_empty()) {
        errors.push(FieldError::invalid(path, key, "must be a domain-prefixed key (such as \"acme.io/foo\")"));
    }
}

fn validate_create(errors: &mut Vec<FieldError>, request: &Value) {
    let spec = &request["spec"];
    let signer = str_at(spec, &["signerName"]);
    validate_signer_name(errors, "spec.signerName", signer);
    validate_user_annotations(errors, "spec.unverifiedUserAnnotations", spec.get("unverifiedUserAnnotations"));
    for party in ["pod", "serviceAccount", "node"] {
        let [name, uid] = ["Name", "UID"].map(|part| str_at(spec, &[&format!("{party}{part}")]));
        validate_format(errors, &format!("spec.{party}Name"), name, dns_subdomain);
        if uid.is_empty() {
            errors.push(FieldError::invalid(format!("spec.{party}UID"), "", "must not be empty"));
        } else if uid.len() > UID_MAX {
            errors.push(FieldError::too_long(format!("spec.{party}UID"), UID_MAX));
        }
    }
    if let Some(seconds) = int_at(spec, &["maxExpirationSeconds"]).filter(|n| !(HOUR..=longest(signer)).contains(n)) {
        let detail = format!("must be in the range [{HOUR}, {}]", longest(signer));
        errors.push(FieldError::invalid("spec.maxExpirationSeconds", seconds, detail));
    }
    errors.extend(requested_key(request).err());
}

/// Returns the SubjectPublicKeyInfo of a request whose maker has proved to hold a key of an allowed type.
fn requested_key(request: &Value) -> Result<Vec<u8>, FieldError> {
    let der = STANDARD.decode(str_at(request, &["spec", "stubPKCS10Request"])).unwrap_or_default();
    if der.is_empty() {
        let detail = "exactly one of (stubPKCS10Request) or (pkixPublicKey, proofOfPossession) must be set";
        return Err(FieldError::invalid_omitted("spec", detail));
    }
    if der.len() > STUB_MAX {
        return Err(FieldError::too_long(STUB, STUB_MAX));
    }
    let Ok(([], stub)) = X509CertificationRequest::from_der(&der) else {
        return Err(FieldError::invalid_omitted(STUB, "must be a valid PKCS#10 CSR"));
    };
    let key = &stub.certification_request_info.subject_pki;
    let curve = key.algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());
    match key.parsed() {
        _ if key.algorithm.algorithm == OID_SIG_ED25519 => {}
        Ok(PublicKey::RSA(rsa)) => {
            let bits = 8 * rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
            if !matches!(bits, 3072 | 4096) {
                let detail = "RSA keys must have modulus size 3072 or 4096";
                return Err(FieldError::invalid(STUB, format!("{bits}-bit modulus"), detail));
            }
        }
        Ok(PublicKey::EC(_)) => {
            if !curve.is_some_and(|curve| [OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521].contains(&curve)) {
                return Err(FieldError::invalid_omitted(
                    STUB,
                    "elliptic public keys must use curve P256, P384, or P521",
                ));
            }
        }
        _ => {
            let detail = "unknown public key type; supported types are Ed25519, ECDSA, and RSA";
            return Err(FieldError::invalid_omitted(STUB, detail));
        }
    }
    let requested =
        pki::Requested::from_der(&der).map_err(|_| FieldError::invalid_omitted(STUB, "invalid signature"))?;
    Ok(requested.public_key_info)
}

fn validate_status(errors: &mut Vec<FieldError>, new: &Value, old: &Value, now: i64) {
    let conditions = items(new, &["status", "conditions"]);
    validate_outcomes(errors, conditions);
    validate_conditions(errors, "status.conditions", conditions);
    if !errors.is_empty() {
        return;
    }
    let before = at(old, &["status"]).cloned().unwrap_or(json!({}));
    let (expected, detail) = match (outcome(old), outcome(new)) {
        (Some(_), _) => (before, "immutable after PodCertificateRequest is issued, denied, or failed"),
        (None, None) => (before, r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#),
        (None, Some("Issued")) => return errors.extend(check_issued(new, now).err()),
        (None, Some(_)) => (
            json!({"conditions": conditions}),
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest",
        ),
    };
    if !same(Some(at(new, &["status"]).unwrap_or(&json!({}))), Some(&expected)) {
        errors.push(FieldError::invalid_omitted("status", detail));
    }
}

fn validate_outcomes(errors: &mut Vec<FieldError>, conditions: &[Value]) {
    let mut is_decided = false;
    for (i, condition) in conditions.iter().enumerate() {
        // The dot before the index is upstream's.
        let path = |field: &str| format!("status.conditions.[{i}].{field}");
        let [kind, status] = ["type", "status"].map(|field| str_at(condition, &[field]));
        if !OUTCOMES.contains(&kind) {
            errors.push(FieldError::not_supported(path("type"), kind, &OUTCOMES));
            continue;
        }
        if std::mem::replace(&mut is_decided, true) {
            let detail = r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#;
            errors.push(FieldError::invalid(path("type"), kind, detail));
        }
        if status != "True" {
            errors.push(FieldError::not_supported(path("status"), status, &["True"]));
        }
    }
}

/// Checks that the certificate is what was asked for, and that the status tells its times.
fn check_issued(request: &Value, now: i64) -> Result<(), FieldError> {
    let status = &request["status"];
    let leaf = leaf(str_at(status, &["certificateChain"]), &requested_key(request)?)?;
    for (field, detail) in [
        ("notBefore", "must be present and consistent with the issued certificate"),
        ("notAfter", "must be present and consistent with the issued certificate"),
        ("beginRefreshAt", "must be present and in the range [notbefore+10min, notafter-10min]"),
    ] {
        if !has(status, field) {
            return Err(FieldError::required(format!("status.{field}"), detail));
        }
    }
    let time = |field| parse_rfc3339(str_at(status, &[field])).map_or(0, jiff::Timestamp::as_second);
    let [from, refresh, until] = ["notBefore", "beginRefreshAt", "notAfter"].map(time);
    let most = int_at(request, &["spec", "maxExpirationSeconds"]).unwrap_or(DAY);
    let too_long = format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({most})");
    let is_near = (from - now).abs() < 5 * MINUTE;
    let rules = [
        (from == leaf.not_before, "notBefore", "must be set to the NotBefore time encoded in the leaf certificate"),
        (is_near, "notBefore", "must be set to within 5 minutes of kube-apiserver's current time"),
        (until == leaf.not_after, "notAfter", "must be set to the NotAfter time encoded in the leaf certificate"),
        (until - from >= HOUR, "", "leaf certificate lifetime must be >= 1 hour"),
        (until - from <= most, "", &too_long),
        (refresh >= from + 10 * MINUTE, "beginRefreshAt", "must be at least 10 minutes after status.notBefore"),
        (refresh <= until - 10 * MINUTE, "beginRefreshAt", "must be at least 10 minutes before status.notAfter"),
    ];
    match rules.into_iter().find(|(holds, ..)| !holds) {
        None => Ok(()),
        // Go shows a duration in nanoseconds.
        Some((_, "", detail)) => Err(FieldError::invalid(CHAIN, (until - from).saturating_mul(1_000_000_000), detail)),
        Some((_, field, detail)) => Err(FieldError::invalid(format!("status.{field}"), status[field].clone(), detail)),
    }
}

/// Returns the first certificate of a well-formed chain for the key.
fn leaf(chain: &str, key: &[u8]) -> Result<pki::CertInfo, FieldError> {
    if chain.len() > CHAIN_MAX {
        return Err(FieldError::too_long(CHAIN, CHAIN_MAX));
    }
    let invalid = |detail: &str| FieldError::invalid(CHAIN, chain, detail);
    let mut first = None;
    for block in pki::pem_blocks(chain) {
        if block.tag() != "CERTIFICATE" {
            return Err(invalid("issued certificate chain must consist entirely of CERTIFICATE PEM blocks"));
        }
        let role = if first.is_none() { "leaf" } else { "intermediate" };
        let info = pki::CertInfo::from_der(block.contents());
        first.get_or_insert(info.map_err(|_| invalid(&format!("{role} certificate does not parse as valid X.509")))?);
    }
    let leaf = first.ok_or_else(|| invalid("issued certificate chain must contain at least one certificate"))?;
    for name in &leaf.dns_names {
        let detail = match name.as_str() {
            "" => "leaf certificate should not contain empty DNSName",
            _ if name.contains("..") => "leaf certificate's DNSName should not contain '..'",
            _ if name.trim_matches('.') != name => "leaf certificate's DNSName should not start or end with '.'",
            _ => continue,
        };
        return Err(FieldError::invalid(CHAIN, name.as_str(), detail));
    }
    if leaf.public_key_info != key {
        return Err(invalid("leaf certificate was not issued to the requested public key"));
    }
    Ok(leaf)
}

#[cfg(test)]
mod tests {
    use apimachinery::patch::merge;
    use apimachinery::time::rfc3339;

    use super::*;

    const NOW: i64 = 1_790_000_000;

    fn request(stub: &[u8]) -> Value {
        let mut request = json!({"metadata": {"name": "r"}, "status": {}, "spec": {
            "signerName": "example.com/s", "podName": "p", "podUID": "1", "serviceAccountName": "a",
            "serviceAccountUID": "2", "nodeName": "n", "nodeUID": "3", "stubPKCS10Request": STANDARD.encode(stub),
        }});
        (POD_CERTIFICATE_REQUEST.defaults)(&mut request);
        request
    }

    fn stub(key_type: &str) -> Vec<u8> {
        pki::PodKey::generate(key_type).unwrap().stub_request
    }

    fn expect(errors: &[FieldError], expected: &str) {
        let found: Vec<String> = errors.iter().map(ToString::to_string).collect();
        let fits = if expected.is_empty() { found.is_empty() } else { found.iter().any(|e| e.contains(expected)) };
        assert!(fits, "{expected}: {found:?}");
    }

    #[test]
    fn a_request_proves_a_key_of_an_allowed_type() {
        for key_type in pki::PodKey::TYPES {
            expect(&POD_CERTIFICATE_REQUEST.validate_create(&request(&stub(key_type))), "");
        }
        let mut forged = stub("ED25519");
        *forged.last_mut().unwrap() ^= 1;
        let small = pki::csr(&pki::service_account_key().unwrap(), "a").unwrap();
        let small = pki::pem_blocks(&small).next().unwrap().into_contents();
        for (stub, expected) in [
            (Vec::new(), "exactly one of (stubPKCS10Request)"),
            (vec![0; STUB_MAX + 1], "Too long"),
            (b"nonsense".to_vec(), "must be a valid PKCS#10 CSR"),
            (forged, "invalid signature"),
            (small, "\"2048-bit modulus\": RSA keys must have modulus size 3072 or 4096"),
        ] {
            expect(&POD_CERTIFICATE_REQUEST.validate_create(&request(&stub)), expected);
        }
    }

    #[test]
    fn a_request_names_its_parties_and_never_changes() {
        let valid = request(&stub("ED25519"));
        for (change, expected) in [
            (json!({"podUID": null}), "spec.podUID: Invalid value: \"\": must not be empty"),
            (json!({"nodeName": "N"}), "spec.nodeName: Invalid value"),
            (json!({"maxExpirationSeconds": 91 * DAY}), ""),
            (json!({"maxExpirationSeconds": HOUR - 1}), "must be in the range [3600, 7862400]"),
            (json!({"signerName": "a.kubernetes.io/s", "maxExpirationSeconds": DAY + 1}), "range [3600, 86400]"),
            (json!({"unverifiedUserAnnotations": {"Acme.io/a": "b"}}), ""),
            (json!({"unverifiedUserAnnotations": {"a": "b"}}), "must be a domain-prefixed key"),
        ] {
            let changed = merge(valid.clone(), &json!({"spec": change})).unwrap();
            expect(&POD_CERTIFICATE_REQUEST.validate_create(&changed), expected);
            expect(&POD_CERTIFICATE_REQUEST.validate_update(None, &changed, &valid), "field is immutable");
        }
    }

    #[test]
    fn a_status_is_written_once_and_agrees_with_its_certificate() {
        let ca = pki::Ca::generate("signer").unwrap();
        let [own, other] = ["ECDSAP256"; 2].map(stub);
        let pending = request(&own);
        let time = |offset: i64| rfc3339(jiff::Timestamp::from_second(NOW + offset).unwrap());
        let condition =
            |kind: &str| json!({"type": kind, "status": "True", "reason": "R", "lastTransitionTime": time(0)});
        let issued = |stub: &[u8], from: i64, until: i64| {
            let requested = pki::Requested::from_der(stub).unwrap();
            let chain = ca.grant_between(&requested, pki::Uses::default(), NOW + from, NOW + until).unwrap();
            json!({"conditions": [condition("Issued")], "certificateChain": chain + ca.cert_pem(),
                "notBefore": time(from), "beginRefreshAt": time(1800), "notAfter": time(until)})
        };
        let good = issued(&own, 0, HOUR);
        let with = |change: Value| merge(good.clone(), &change).unwrap();
        let check = |status: &Value, old: &Value, expected: &str| {
            let mut errors = Vec::new();
            validate_status(&mut errors, &json!({"spec": pending["spec"], "status": status}), old, NOW);
            expect(&errors, expected);
        };
        for (status, expected) in [
            (json!({}), ""),
            (good.clone(), ""),
            (json!({"conditions": [condition("Denied")]}), ""),
            (json!({"conditions": [condition("Pending")]}), "status.conditions.[0].type: Unsupported value"),
            (json!({"conditions": [condition("Denied"), condition("Failed")]}), "at most one condition"),
            (with(json!({"conditions": [condition("Failed")]})), "non-condition status fields must be empty"),
            (with(json!({"conditions": null})), "status is immutable unless"),
            (with(json!({"certificateChain": null})), "must contain at least one certificate"),
            (with(json!({"certificateChain": ca.key_pem()})), "must consist entirely of CERTIFICATE"),
            (issued(&other, 0, HOUR), "was not issued to the requested public key"),
            (with(json!({"notAfter": null})), "status.notAfter: Required value"),
            (with(json!({"notBefore": time(1)})), "NotBefore time encoded"),
            (with(json!({"notAfter": time(HOUR + 1)})), "NotAfter time encoded"),
            (issued(&own, -300, HOUR), "within 5 minutes"),
            (issued(&own, 1, HOUR), "must be >= 1 hour"),
            (issued(&own, -1, DAY), "must be <= spec.maxExpirationSeconds (86400)"),
            (with(json!({"beginRefreshAt": time(599)})), "10 minutes after"),
            (with(json!({"beginRefreshAt": time(HOUR - 599)})), "10 minutes before"),
        ] {
            check(&status, &pending, expected);
        }
        let done = json!({"status": good});
        check(&good, &done, "");
        check(&issued(&own, 1, DAY), &done, "immutable after");
    }
}
