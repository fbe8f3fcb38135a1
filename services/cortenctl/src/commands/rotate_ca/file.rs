//! Checks that an existing file of new secrets belongs to this cluster's current CA rotation, before `cortenctl
//! rotate-ca` continues with it. The wrong file could lock the administrator out. This module does no I/O.
//!
//! The file starts with a label, a comment that names its cluster. If `rotate-ca` wrote the file, the label also has
//! the digests of the CAs and keys that the rotation replaces.
//!
//! A rotation has three phases: `Trust` adds the new CAs, `Issue` starts to sign with them, and `Drop` removes the old
//! CAs.

use machine_config::{Document, Label, Purpose, RotationPhase, Secrets};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SecretsFileError {
    #[error("it belongs to another cluster; name a new file with --secrets")]
    OtherCluster,
    #[error("it does not start from this cluster's current CAs; name a new file with --secrets")]
    OtherAuthorities,
    #[error("the cluster is in another rotation; name the file of that rotation with --secrets")]
    OtherRotation,
    #[error("it was not made for a rotation of this cluster; name a new file with --secrets, or use it with --force")]
    NotFromRotateCa,
    #[error(
        "its rotation has already finished, so nothing was changed; to rotate again, name a new file with --secrets"
    )]
    AlreadyCompleted,
}

/// Checks the `new` secrets against the configurations of all machines. `force` accepts secrets that `rotate-ca` has
/// not generated, but never the secrets of another cluster or another rotation.
pub(super) fn check(
    new: &Secrets,
    label: Option<&Label>,
    machines: &[&Document],
    force: bool,
) -> Result<(), SecretsFileError> {
    let is_this_cluster = |name: &str| machines.iter().any(|machine| machine.tree()["cluster"]["name"] == name);
    let is_foreign = label.is_some_and(|label| !label.cluster.name.is_empty() && !is_this_cluster(&label.cluster.name));
    // A machine trusts the new secrets if the phase `Trust` would change nothing on it.
    let trusts_new = |machine: &Document| machine.rotation_patch(new, RotationPhase::Trust).is_none();
    // `replaced` has the digests of the signers (CAs and keys) from before the rotation. It is `None` unless
    // `rotate-ca` wrote the file.
    let replaced = match label {
        Some(label) if label.purpose == Purpose::Rotation => Some(&label.replaces),
        _ => None,
    };
    let trusts_replaced = |machine: &Document| replaced.is_none_or(|replaced| machine.trusts(replaced));

    let rotating: Vec<&Document> = machines.iter().copied().filter(|machine| machine.is_rotating()).collect();
    if !rotating.is_empty() {
        // The file must match every machine that is rotating. One match is not enough, because a worker holds only some
        // of the cluster's CAs and keys.
        if !rotating.iter().all(|machine| trusts_new(machine) && trusts_replaced(machine)) {
            return Err(if is_foreign { SecretsFileError::OtherCluster } else { SecretsFileError::OtherRotation });
        }
        // A file that is labelled for another purpose needs `force`. A file without a label is accepted, because
        // earlier versions of cortenctl wrote none.
        if label.is_some() && replaced.is_none() && !force {
            return Err(SecretsFileError::NotFromRotateCa);
        }
        return Ok(());
    }
    // No rotation is under way, so the file must be fit to start one.
    if is_foreign {
        return Err(SecretsFileError::OtherCluster);
    }
    if machines.iter().all(|machine| trusts_new(machine)) {
        return Err(SecretsFileError::AlreadyCompleted);
    }
    if !machines.iter().all(|machine| trusts_replaced(machine)) {
        return Err(SecretsFileError::OtherAuthorities);
    }
    if replaced.is_none() && !force {
        return Err(SecretsFileError::NotFromRotateCa);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use machine_config::NewCluster;
    use machine_config::RotationPhase::{Drop, Issue, Trust};

    use super::*;
    use crate::commands::gen_config::{label, new_secrets};

    #[test]
    fn only_the_secrets_of_the_current_rotation_are_accepted() {
        let [old, new, other] = [(); 3].map(|()| new_secrets().unwrap());
        let endpoint = "https://h:6443".to_owned();
        let cluster = NewCluster { name: "demo".into(), endpoint, cert_sans: Vec::new(), install_disk: None };
        let texts = machine_config::generate(&cluster, &old).unwrap();
        let mut machines = [texts.controlplane, texts.worker].map(|text| Document::read("c", &text).unwrap());
        // Makes the label of a rotation in the cluster `name` that replaces the secrets `start`.
        let from = |start: &Secrets, name| {
            Some(Label { replaces: start.signers().into(), ..label(Purpose::Rotation, name, &new) })
        };
        // Returns the error of `check`, if any. The last argument is `--force`.
        let rejection = |machines: &[Document; 2], secrets, label: Option<Label>, force| {
            check(secrets, label.as_ref(), &machines.each_ref(), force).err()
        };
        // Before the rotation, `--force` makes up for a missing label, but not for a wrong one.
        assert_eq!(rejection(&machines, &new, from(&other, "demo"), true), Some(SecretsFileError::OtherAuthorities));
        assert_eq!(rejection(&machines, &new, from(&old, "other"), true), Some(SecretsFileError::OtherCluster));
        assert_eq!(rejection(&machines, &new, None, false), Some(SecretsFileError::NotFromRotateCa));
        assert_eq!(rejection(&machines, &new, None, true), None);
        // Go through the rotation one machine at a time. Index 0 is the control plane, and 1 is the worker.
        for (phase, index) in [Trust, Issue, Drop].into_iter().flat_map(|phase| [(phase, 0), (phase, 1)]) {
            assert_eq!(rejection(&machines, &new, from(&old, "demo"), false), None, "{phase:?} {index}");
            // Once the first machine is patched, the rotation is under way.
            if (phase, index) != (Trust, 0) {
                assert_eq!(rejection(&machines, &new, None, false), None);
                assert_eq!(rejection(&machines, &other, None, true), Some(SecretsFileError::OtherRotation));
                assert_eq!(
                    rejection(&machines, &old, from(&other, "demo"), false),
                    Some(SecretsFileError::OtherRotation)
                );
            }
            let patch = machines[index].rotation_patch(&new, phase).unwrap().to_string();
            machines[index] = machines[index].clone().patch("p", &patch).unwrap();
        }
        assert_eq!(rejection(&machines, &new, from(&old, "demo"), true), Some(SecretsFileError::AlreadyCompleted));
    }
}
