//! The proof that a request to join comes from the holder of its machine key, for which no certificate is needed.
//!
//! A bare CSR is no such proof: whoever has seen one could send it beside keys of their own for the other identities.
//! So the machine's CSR has a digest of the rest as its subject. A replay gets certificates only for the same keys.

use std::collections::BTreeMap;

use machine_api::v1::JoinRequest;
use pki::{KeyPair, Requested};
use serde_json::json;

use crate::identity::credentials::MACHINE;

/// Sets the machine's CSR in a request that is otherwise complete.
pub(crate) fn sign(request: &mut JoinRequest, machine_key: &KeyPair) -> Result<(), pki::Error> {
    let csr = pki::csr(machine_key, &digest(request))?;
    request.csrs.insert(MACHINE.to_owned(), csr);
    Ok(())
}

/// Returns the fingerprint of the machine key, if that has signed this very request.
pub(crate) fn signer(request: &JoinRequest) -> Option<String> {
    let csr = Requested::from_pem(request.csrs.get(MACHINE)?).ok()?;
    (csr.common_name == digest(request)).then(|| pki::fingerprint(&csr.public_key_info))
}

/// A sleeper may be of any earlier version, so this must never change.
fn digest(request: &JoinRequest) -> String {
    let others: BTreeMap<_, _> = request.csrs.iter().filter(|(name, _)| *name != MACHINE).collect();
    pki::fingerprint(json!([request.hostname, request.addresses, others]).to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_holds_for_one_request() {
        let key = KeyPair::generate().unwrap();
        let bare = pki::csr(&key, "w1").unwrap();
        let csrs = [(MACHINE.to_owned(), bare.clone()), ("kubelet".to_owned(), "own".to_owned())].into();
        let mut request = JoinRequest { hostname: "w1".into(), csrs, ..JoinRequest::default() };
        assert_eq!(digest(&request), pki::fingerprint(br#"["w1",[],{"kubelet":"own"}]"#));
        assert_eq!(signer(&request), None);
        sign(&mut request, &key).unwrap();
        assert_eq!(signer(&request), Some(pki::csr_key_fingerprint(&bare).unwrap()));
        let forgeries: [fn(&mut JoinRequest); 4] = [
            |it| it.hostname.push('0'),
            |it| it.addresses.push("10.0.0.9".into()),
            |it| _ = it.csrs.insert("kubelet".into(), "foreign".into()),
            |it| _ = it.csrs.insert("kube-proxy".into(), "foreign".into()),
        ];
        for forge in forgeries {
            let mut forged = request.clone();
            forge(&mut forged);
            assert_eq!(signer(&forged), None, "{forged:?}");
        }
    }
}
