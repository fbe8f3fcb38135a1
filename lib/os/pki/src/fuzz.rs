//! Fuzz targets for certificates and signing requests. Ed25519 signs deterministically and the keys are fixed, so the
//! valid inputs that the fuzzer mutates are the same in every run.
//!
//! The first argument of `fuzzing::check` is the number of rounds. A target returns whether the input was accepted.

use rcgen::{BasicConstraints, CertificateParams, DnType, GeneralSubtree, IsCa, Issuer, KeyPair, NameConstraints};
use rustls_pki_types::ServerName;

use crate::authority::ED25519_PREFIX;
use crate::{CertInfo, Purpose, Requested, Roots, pem_text};

/// A fixed time in January 2027, in Unix seconds.
const NOW: i64 = 1_800_000_000;
const HOST: &str = "a.example.org";

/// Returns the Ed25519 key whose seed is `byte`, repeated. Key 1 is the root's, and key 2 is the leaf's.
fn key(byte: u8) -> KeyPair {
    KeyPair::try_from([ED25519_PREFIX, &[byte; 32][..]].concat()).unwrap()
}

fn leaf_params() -> CertificateParams {
    let mut params = CertificateParams::new([HOST, "*.b.example.org", "192.0.2.1"].map(String::from)).unwrap();
    params.distinguished_name.push(DnType::OrganizationName, "group");
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    params
}

/// Returns a root with name constraints, and a certificate that it has issued.
fn root_and_leaf() -> [rcgen::Certificate; 2] {
    let mut root = CertificateParams::default();
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    root.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("example.org".to_owned())],
        excluded_subtrees: vec![GeneralSubtree::IpAddress(rcgen::CidrSubnet::from_v4_prefix([10, 0, 0, 0], 8))],
    });
    [root.self_signed(&key(1)).unwrap(), leaf_params().signed_by(&key(2), &Issuer::new(root, key(1))).unwrap()]
}

fn verifies(roots: &Roots, der: &[u8]) -> bool {
    roots.verify(&[der.into()], Purpose::Server(&ServerName::try_from(HOST).unwrap()), NOW).is_ok()
}

#[test]
fn fuzz_peer_certificate() {
    let [root, leaf] = root_and_leaf();
    let roots = Roots::from_pem(root.pem().as_bytes()).unwrap();
    fuzzing::check(3000, &[leaf.der()], |der| {
        assert_eq!(verifies(&roots, der), *der == leaf.der()[..], "only the issued certificate is trusted");
        CertInfo::from_der(der).is_ok()
    });
}

/// A root's own signature is not checked, so mutated roots also exercise the code that checks the constraints.
#[test]
fn fuzz_root_certificate() {
    let [root, leaf] = root_and_leaf();
    fuzzing::check(2000, &[root.der()], |der| {
        Roots::from_pem(pem_text::encode("CERTIFICATE", der).as_bytes()).is_ok_and(|roots| verifies(&roots, leaf.der()))
    });
}

#[test]
fn fuzz_signing_request() {
    let request = leaf_params().serialize_request(&key(2)).unwrap();
    fuzzing::check(2000, &[request.der()], |der| {
        Requested::from_pem(&pem_text::encode("CERTIFICATE REQUEST", der)).is_ok()
    });
}
