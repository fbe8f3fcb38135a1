//! Signs a Join request with the machine key, and verifies that signature. This lets a worker whose certificates
//! expired while it was powered off prove that it is the same machine.
//!
//! A bare CSR would prove nothing: whoever has seen one could send it along with their own keys for the machine's other
//! certificates, such as the kubelet's. The machine's CSR therefore has a digest of the rest of the request as its
//! subject. Replaying a request then yields certificates only for the same keys.

use std::collections::BTreeMap;

use machine_api::v1::JoinRequest;
use pki::{KeyPair, Requested};
use serde_json::json;

use crate::identity::credentials::MACHINE;

/// Signs a request that is otherwise complete, by setting its CSR for the machine key.
pub(crate) fn sign(request: &mut JoinRequest, machine_key: &KeyPair) -> Result<(), pki::Error> {
    let csr = pki::csr(machine_key, &digest(request))?;
    request.csrs.insert(MACHINE.to_owned(), csr);
    Ok(())
}

/// Returns the fingerprint of the machine key, provided that this key has signed exactly this request.
pub(crate) fn signer(request: &JoinRequest) -> Option<String> {
    let csr = Requested::from_pem(request.csrs.get(MACHINE)?).ok()?;
    if csr.common_name != digest(request) {
        return None;
    }
    Some(pki::fingerprint(&csr.public_key_info))
}

/// Hashes a request, except for the machine's CSR and the token. The format must never change, since a worker that
/// was powered off may run any earlier version.
fn digest(request: &JoinRequest) -> String {
    let others: BTreeMap<_, _> = request.csrs.iter().filter(|(name, _)| *name != MACHINE).collect();
    pki::fingerprint(json!([request.hostname, request.addresses, others]).to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_is_valid_only_for_the_unchanged_request() {
        let key = KeyPair::generate().unwrap();
        let bare = pki::csr(&key, "w1").unwrap();
        let csrs = [(MACHINE.to_owned(), bare.clone()), ("kubelet".to_owned(), "own".to_owned())].into();
        let mut request = JoinRequest { hostname: "w1".into(), csrs, ..JoinRequest::default() };
        // This pins the format of the digest: the host name, the addresses, and the other CSRs.
        assert_eq!(digest(&request), pki::fingerprint(br#"["w1",[],{"kubelet":"own"}]"#));
        // A bare CSR, whose subject is not the digest, proves nothing.
        assert_eq!(signer(&request), None);
        sign(&mut request, &key).unwrap();
        assert_eq!(signer(&request), Some(pki::csr_key_fingerprint(&bare).unwrap()));
        let forgeries: [fn(&mut JoinRequest); 4] = [
            |request| request.hostname.push('0'),
            |request| request.addresses.push("10.0.0.9".into()),
            |request| _ = request.csrs.insert("kubelet".into(), "foreign".into()),
            |request| _ = request.csrs.insert("kube-proxy".into(), "foreign".into()),
        ];
        for forge in forgeries {
            let mut forged = request.clone();
            forge(&mut forged);
            assert_eq!(signer(&forged), None, "{forged:?}");
        }
    }
}
