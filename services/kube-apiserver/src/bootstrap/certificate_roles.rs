//! The roles of the controllers behind certificates in pods.

use node_services::PolicyRule;

use super::rules::{EVENTS, named, r};

const CERTS: &[&str] = &["certificates.k8s.io"];
const PUBLISH: PolicyRule = r(&["create", "delete", "list", "update", "watch"], CERTS, &["clustertrustbundles"]);

pub const CONTROLLERS: &[(&str, &[PolicyRule])] = &[
    (
        "kube-apiserver-serving-clustertrustbundle-publisher",
        &[named(&["attest"], CERTS, &["signers"], &["kubernetes.io/kube-apiserver-serving"]), PUBLISH, EVENTS],
    ),
    ("podcertificaterequestcleaner", &[r(&["delete", "get", "list", "watch"], CERTS, &["podcertificaterequests"])]),
    // Not in upstream.
    (
        "spiffe-signer",
        &[
            named(&["attest", "sign"], CERTS, &["signers"], &["corten.dev/spiffe"]),
            r(&["update"], CERTS, &["podcertificaterequests/status"]),
            PUBLISH,
        ],
    ),
];
