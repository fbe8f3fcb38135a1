//! Rotation of the certificate authorities and of the key that signs tokens. Each has one signer and a list of others
//! that are accepted too, and the signer can only trade places with one on that list.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::config::{Cluster, ControlPlane, Machine};
use crate::document::Document;
use crate::label::digest;
use crate::secrets::Secrets;
use crate::values;

/// The place of one signer in a configuration.
struct Signer {
    /// Path of the mapping with its `crt` or `key`.
    path: &'static str,
    /// Path of the list of accepted ones.
    accepted: &'static str,
    /// The field that identifies it, in the mapping and in the list's items.
    id: &'static str,
    is_on_workers: bool,
    /// Selects the value of `id` and the private key.
    of: fn(&Secrets) -> (&str, &str),
}

const SIGNERS: [Signer; 4] = [
    Signer {
        path: "machine.ca",
        accepted: "machine.acceptedCAs",
        id: "crt",
        is_on_workers: true,
        of: |secrets| (&secrets.machine_ca.cert, &secrets.machine_ca.key),
    },
    Signer {
        path: "cluster.ca",
        accepted: "cluster.acceptedCAs",
        id: "crt",
        is_on_workers: true,
        of: |secrets| (&secrets.cluster_ca.cert, &secrets.cluster_ca.key),
    },
    Signer {
        path: "cluster.etcd.ca",
        accepted: "cluster.etcd.acceptedCAs",
        id: "crt",
        is_on_workers: false,
        of: |secrets| (&secrets.etcd_ca.cert, &secrets.etcd_ca.key),
    },
    Signer {
        path: "cluster.serviceAccount",
        accepted: "cluster.serviceAccount.acceptedKeys",
        id: "key",
        is_on_workers: false,
        of: |secrets| (&secrets.service_account_key, &secrets.service_account_key),
    },
];

/// A phase of a rotation. Each must be complete on all machines before the next begins on any.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RotationPhase {
    /// Accept the new signers too.
    Trust,
    /// Sign with the new ones, and still accept the old ones.
    Issue,
    /// Accept only the new ones.
    Drop,
}

impl Signer {
    fn current(&self, tree: &Value) -> Option<Vec<u8>> {
        decoded(&at(tree, self.path)[self.id])
    }

    fn accepted(&self, tree: &Value) -> Vec<Vec<u8>> {
        at(tree, self.accepted).as_array().into_iter().flatten().filter_map(|item| decoded(&item[self.id])).collect()
    }
}

fn at<'a>(tree: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(tree, |value, name| &value[name])
}

fn at_mut<'a>(tree: &'a mut Value, path: &str) -> &'a mut Value {
    path.split('.').fold(tree, |value, name| &mut value[name])
}

fn decoded(value: &Value) -> Option<Vec<u8>> {
    values::base64(value.as_str()?).ok()
}

impl Secrets {
    /// Returns digests of the CAs of the machine API, Kubernetes and the store, and of the key that signs tokens.
    #[must_use]
    pub fn signers(&self) -> [String; 4] {
        SIGNERS.map(|signer| digest((signer.of)(self).0.as_bytes()))
    }
}

impl Document {
    /// Builds the merge patch that takes this machine through `phase` towards `new`; `None` if it is past that.
    #[must_use]
    pub fn rotation_patch(&self, new: &Secrets, phase: RotationPhase) -> Option<Value> {
        let tree = self.tree();
        let mut patch = Value::Null;
        let is_worker = tree["machine"]["type"] == "worker";
        for signer in SIGNERS.iter().filter(|signer| signer.is_on_workers || !is_worker) {
            let (id, key) = (signer.of)(new);
            let current = signer.current(tree).unwrap_or_default();
            let before = signer.accepted(tree);
            let is_pending = current != id.as_bytes();
            let mut accepted = before.clone();
            match phase {
                RotationPhase::Trust if is_pending && !before.contains(&id.into()) => accepted.push(id.into()),
                RotationPhase::Issue if is_pending => {
                    accepted.retain(|other| other != id.as_bytes());
                    accepted.push(current);
                    let fields = at_mut(&mut patch, signer.path);
                    fields["key"] = (!is_worker).then(|| STANDARD.encode(key)).into();
                    fields[signer.id] = STANDARD.encode(id).into();
                }
                RotationPhase::Drop => accepted.clear(),
                RotationPhase::Trust | RotationPhase::Issue => {}
            }
            if accepted != before {
                let items: Vec<Value> = accepted.iter().map(|pem| json!({signer.id: STANDARD.encode(pem)})).collect();
                *at_mut(&mut patch, signer.accepted) = (!items.is_empty()).then_some(items).into();
            }
        }
        (!patch.is_null()).then_some(patch)
    }

    /// Returns true if the machine signs with or accepts each of these [`Secrets::signers`] that its role has.
    #[must_use]
    pub fn trusts(&self, signers: &[String]) -> bool {
        let tree = self.tree();
        SIGNERS.iter().all(|signer| {
            let Some(current) = signer.current(tree) else { return true };
            signer.accepted(tree).iter().chain([&current]).any(|pem| signers.contains(&digest(pem)))
        })
    }

    /// Returns true if the machine accepts more than its signers, as it does during a rotation.
    #[must_use]
    pub fn is_rotating(&self) -> bool {
        SIGNERS.iter().any(|signer| !signer.accepted(self.tree()).is_empty())
    }
}

/// Returns true if `path` is a field of a signer that trades places with an accepted one.
pub(crate) fn is_handover(old: &Document, new: &Document, path: &str) -> bool {
    let old = old.tree();
    let new = new.tree();
    let accepts =
        |signer: &Signer, one, other| signer.current(other).is_some_and(|id| signer.accepted(one).contains(&id));
    SIGNERS.iter().any(|signer| {
        matches!(path.strip_prefix(signer.path), Some(".crt" | ".key"))
            && accepts(signer, old, new)
            && accepts(signer, new, old)
    })
}

/// Joins PEM texts in an order that stays the same when two trade places, so that no reader has to restart then.
#[must_use]
pub fn pem_bundle(signer: &str, accepted: &[String]) -> String {
    let mut all: Vec<&str> = accepted.iter().map(String::as_str).chain([signer]).collect();
    all.sort_unstable();
    all.dedup();
    all.into_iter().flat_map(|pem| [pem, if pem.ends_with('\n') { "" } else { "\n" }]).collect()
}

impl Machine {
    /// Returns the bundle of all CAs that the machine API trusts.
    #[must_use]
    pub fn trusted_cas(&self) -> String {
        pem_bundle(&self.ca_cert, &self.accepted_cas)
    }
}

impl Cluster {
    /// Returns the bundle of all CAs that the Kubernetes API trusts.
    #[must_use]
    pub fn trusted_cas(&self) -> String {
        pem_bundle(&self.ca_cert, &self.accepted_cas)
    }
}

impl ControlPlane {
    /// Returns the bundle of all CAs that the store trusts.
    #[must_use]
    pub fn trusted_etcd_cas(&self) -> String {
        pem_bundle(&self.etcd_ca.cert, &self.accepted_etcd_cas)
    }
}

#[cfg(test)]
mod tests {
    use super::RotationPhase::{Drop, Issue, Trust};
    use super::*;
    use crate::tests::documents;
    use crate::{Authority, Effect, changes, parse};

    fn new_secrets() -> Secrets {
        let pem = |label: &str| format!("-----BEGIN {label}-----\nnew\n-----END {label}-----\n");
        let ca = Authority { cert: pem("CERTIFICATE"), key: pem("PRIVATE KEY") };
        Secrets {
            machine_ca: ca.clone(),
            cluster_ca: ca.clone(),
            etcd_ca: ca,
            service_account_key: pem("PRIVATE KEY"),
            ..Secrets::of(parse("c", &documents().controlplane).unwrap()).unwrap()
        }
    }

    fn through(document: &Document, phase: RotationPhase) -> Document {
        document.clone().patch("p", &document.rotation_patch(&new_secrets(), phase).unwrap().to_string()).unwrap()
    }

    #[test]
    fn phases_are_live_and_can_be_repeated() {
        let new = new_secrets();
        let phases = [Trust, Issue, Drop];
        for (text, expected) in [(documents().controlplane, Some(new.clone())), (documents().worker, None)] {
            let mut document = Document::read("c", &text).unwrap();
            let mut bundles = Vec::new();
            for phase in phases {
                let next = through(&document, phase);
                assert!(changes(&document, &next).iter().all(|change| change.effect == Effect::Live), "{phase:?}");
                let mut done = phases.into_iter().filter(|earlier| *earlier <= phase);
                assert!(done.all(|earlier| next.rotation_patch(&new, earlier).is_none()), "{phase:?}");
                assert_eq!(next.is_rotating(), phase != Drop);
                bundles.push(parse("c", next.text()).unwrap().cluster.trusted_cas());
                assert_eq!(next.machine_ca(), Some(parse("c", next.text()).unwrap().machine.trusted_cas()));
                document = next;
            }
            assert_eq!((&bundles[0], &bundles[2]), (&bundles[1], &new.cluster_ca.cert));
            assert_eq!(bundles[0].matches("BEGIN").count(), 2);
            assert_eq!(document.text().contains(&STANDARD.encode(&new.machine_ca.key)), expected.is_some());
            assert_eq!(Secrets::of(parse("c", document.text()).unwrap()), expected);
        }
    }

    #[test]
    fn no_phase_can_be_skipped() {
        let first = Document::read("c", &documents().controlplane).unwrap();
        let trusting = through(&first, Trust);
        let issuing = through(&trusting, Issue);
        for (old, new) in [(&first, &issuing), (&trusting, &through(&issuing, Drop))] {
            let refused = changes(old, new).into_iter().filter(|change| change.effect == Effect::Never);
            assert_eq!(refused.count(), 7, "three certificates and four keys");
        }
    }
}
