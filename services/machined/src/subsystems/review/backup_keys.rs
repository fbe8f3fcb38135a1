//! Rejects a configuration that loses a key with which backups of volumes may be encrypted.
//!
//! The check does not look in the bucket to see which keys are in use, since a worker may be allowed to read only its
//! own backups.

use super::{CheckResult, refuse, refuse_trial};
use crate::config::apply::Proposal;
use crate::config::apply::plan::Action;

const SECTION: &str = "cluster.storage.backups";

pub(crate) fn check(proposal: &Proposal) -> CheckResult {
    let Some(old) = proposal.old.as_ref().and_then(|old| old.cluster.storage.backups.as_ref()) else {
        return Ok(Vec::new());
    };
    let Some(new) = &proposal.new.config.cluster.storage.backups else {
        return Ok(vec![format!(
            "warning: {SECTION}: keep a copy of its keys; no backup can be restored without them"
        )]);
    };
    let is_listed = |key: &[u8; 32]| new.encryption_key == *key || new.previous_encryption_keys.contains(key);
    if !is_listed(&old.encryption_key) {
        return Err(refuse(format!(
            "{SECTION}.encryptionKey: the existing backups would become unreadable; add the present key to \
             previousEncryptionKeys"
        )));
    }
    if let Some(index) = old.previous_encryption_keys.iter().position(|key| !is_listed(key)) {
        return Err(refuse(format!(
            "{SECTION}.previousEncryptionKeys[{index}]: backups that were made with this key would become unreadable"
        )));
    }
    let is_new_key =
        new.encryption_key != old.encryption_key && !old.previous_encryption_keys.contains(&new.encryption_key);
    if is_new_key && proposal.action == Action::Try {
        return Err(refuse_trial(&format!(
            "{SECTION}.encryptionKey: reverting a trial would leave backups unreadable"
        )));
    }
    Ok(Vec::new())
}

#[cfg(test)]
mod tests {
    use super::super::{assert_result, patched};
    use super::*;

    /// Builds the section. Each letter stands for a key. The first encrypts, and the others are previous keys.
    fn section(letters: &str) -> String {
        let keys: Vec<String> = letters.chars().map(|letter| format!("{letter}{}=", "A".repeat(42))).collect();
        let s3 = "{endpoint: 'https://s3.example', bucket: b, accessKey: a, secretKey: s}";
        let fields = format!("encryptionKey: {:?}, previousEncryptionKeys: {:?}, s3: {s3}", keys[0], &keys[1..]);
        format!("cluster: {{storage: {{backups: {{{fields}}}}}}}")
    }

    /// Proposes to go from the keys `old` to the keys `new`.
    fn change(old: &str, new: &str) -> Proposal {
        Proposal { new: patched("{}", &section(new)).new, ..patched(&section(old), "{}") }
    }

    #[test]
    fn no_key_is_lost_unnoticed() {
        for (old, new, expected) in [
            ("a", "a", ""),
            ("a", "b", "add the present key"),
            ("a", "ba", ""),
            ("ba", "ab", ""),
            ("cba", "cb", "previousEncryptionKeys[1]"),
        ] {
            assert_result(check(&change(old, new)), expected);
        }
        assert_result(check(&Proposal { action: Action::Try, ..change("a", "ba") }), "reverting a trial");
        let notes = check(&patched(&section("a"), "cluster: {storage: {backups: null}}")).unwrap();
        assert!(notes[0].contains("keep a copy"), "{notes:?}");
    }
}
