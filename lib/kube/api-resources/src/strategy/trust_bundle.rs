//! ClusterTrustBundles (KEP-3257): sets of trust anchors, each on its own or in the name of a signer.

use std::collections::BTreeMap;

use serde_json::Value;
use x509_parser::parse_x509_certificate;

use super::certificate::validate_signer_name;
use super::hooks::Strategy;
use super::tree::{at, str_at};
use super::validation::{dns_subdomain, immutable, path_segment};
use crate::errors::FieldError;

pub static CLUSTER_TRUST_BUNDLE: Strategy = Strategy {
    validate_name: path_segment,
    validate,
    validate_create: validate_anchors,
    validate_update,
    selectable_fields: |bundle| vec![("spec.signerName", str_at(bundle, SIGNER).to_owned())],
    ..Strategy::BASE
};

const SIGNER: &[&str] = &["spec", "signerName"];
const ANCHORS: &[&str] = &["spec", "trustBundle"];
const BYTES_MAX: usize = 1 << 20;

fn validate(errors: &mut Vec<FieldError>, bundle: &Value) {
    let name = str_at(bundle, &["metadata", "name"]);
    let signer = str_at(bundle, SIGNER);
    let problems = name_problems(name, signer).into_iter();
    errors.extend(problems.map(|detail| FieldError::invalid("metadata.name", name, detail)));
    if !signer.is_empty() {
        validate_signer_name(errors, "spec.signerName", signer);
    }
}

/// The name tells the signer, so that a pod that asks for a bundle by name knows who vouches for it.
pub(super) fn name_problems(name: &str, signer: &str) -> Vec<String> {
    let prefix = signer.replace('/', ":") + ":";
    match name.strip_prefix(&prefix) {
        _ if signer.is_empty() && name.contains(':') => {
            vec!["ClusterTrustBundle without signer name must not have \":\" in its name".to_owned()]
        }
        _ if signer.is_empty() => dns_subdomain(name),
        Some(rest) => dns_subdomain(rest),
        None => vec![format!("ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}")],
    }
}

/// Anchors that stay are not read again, so that a stricter parser cannot lock a bundle.
fn validate_update(errors: &mut Vec<FieldError>, _: Option<&str>, new: &Value, old: &Value) {
    if at(new, ANCHORS) != at(old, ANCHORS) {
        validate_anchors(errors, new);
    }
    immutable(errors, "spec.signerName", at(new, SIGNER), at(old, SIGNER));
}

fn validate_anchors(errors: &mut Vec<FieldError>, bundle: &Value) {
    let text = str_at(bundle, ANCHORS);
    if text.len() > BYTES_MAX {
        return errors.push(FieldError::too_long("spec.trustBundle", BYTES_MAX));
    }
    let problems = anchor_problems(text).into_iter();
    errors.extend(problems.map(|detail| FieldError::invalid("spec.trustBundle", "<value omitted>", detail)));
}

fn anchor_problems(text: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let mut places: BTreeMap<Vec<u8>, Vec<String>> = BTreeMap::new();
    for (i, block) in pki::pem_blocks(text).enumerate() {
        match parse_x509_certificate(block.contents()) {
            _ if block.tag() != "CERTIFICATE" => {
                problems.push(format!("entry {i} has bad block type: {}", block.tag()));
            }
            _ if block.headers().iter().next().is_some() => problems.push(format!("entry {i} has PEM block headers")),
            Ok(([], anchor)) if anchor.is_ca() => {
                places.entry(block.contents().to_vec()).or_default().push(i.to_string());
            }
            Ok(([], _)) => problems.push(format!("entry {i} does not have the CA bit set")),
            _ => problems.push(format!("entry {i} does not parse as X.509")),
        }
    }
    if !problems.is_empty() {
        return problems;
    }
    if places.is_empty() {
        return vec!["at least one trust anchor must be provided".to_owned()];
    }
    let repeated = places.into_values().filter(|indices| indices.len() > 1);
    repeated.map(|indices| format!("duplicate trust anchor (indices [{}])", indices.join(" "))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn texts(errors: &[FieldError]) -> String {
        errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn a_bundle_holds_distinct_authorities_and_nothing_else() {
        let [one, two] = ["one", "two"].map(|name| pki::Ca::generate(name).unwrap());
        let anchor = one.cert_pem();
        let leaf = one.issue(pki::IssueRequest::default()).unwrap().cert_pem;
        for (text, expected) in [
            (format!("a comment\n{anchor}another\n{}", two.cert_pem()), &[][..]),
            ("no block".to_owned(), &["at least one trust anchor must be provided"]),
            (format!("{anchor}{}", one.key_pem()), &["entry 1 has bad block type: PRIVATE KEY"]),
            (anchor.replacen("-----\n", "-----\nA: b\n\n", 1), &["entry 0 has PEM block headers"]),
            (pki::certificate_pem(b"nonsense"), &["entry 0 does not parse as X.509"]),
            (leaf, &["entry 0 does not have the CA bit set"]),
            ([anchor, two.cert_pem(), anchor].concat(), &["duplicate trust anchor (indices [0 2])"]),
        ] {
            assert_eq!(anchor_problems(&text), expected);
        }
    }

    #[test]
    fn a_bundle_is_named_after_its_signer_and_keeps_it() {
        let ca = pki::Ca::generate("one").unwrap();
        let bundle = |name: &str, signer: &str| json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": ca.cert_pem()}});
        for (name, signer, expected) in [
            ("roots", "", ""),
            ("example.com:a:v1", "example.com/a", ""),
            ("example.com:a:v1", "", "without signer name must not have \":\" in its name"),
            ("example.com:b:v1", "example.com/a", "must be named with prefix example.com:a:"),
            ("example.com:a:b:v1", "example.com/a", "a lowercase RFC 1123 subdomain"),
            ("a:v1", "a", "must be a fully qualified domain and path"),
        ] {
            let found = texts(&CLUSTER_TRUST_BUNDLE.validate_create(&bundle(name, signer)));
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{name}: {found}");
        }
        let old = bundle("example.com:a:v1", "example.com/a");
        let found = texts(&CLUSTER_TRUST_BUNDLE.validate_update(None, &bundle("example.com:a:v1", "e.com/b"), &old));
        assert!(found.ends_with("spec.signerName: Invalid value: \"e.com/b\": field is immutable"), "{found}");
    }
}
