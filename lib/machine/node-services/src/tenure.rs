//! Records which machine currently holds a node name, and which certificates for that name are revoked.
//!
//! This record is called the name's *tenure*. machined stores it in the annotations of a Lease that outlives the Node,
//! and the API server reads it to reject the certificates of machines that held the name before.
//!
//! The record revokes only what was issued in the past, instead of everything but the holder's certificates. That
//! matters after the store is restored from a snapshot: a machine that joined later is missing from the restored
//! record, and must keep working. The revocations that a restore loses are put back with [`Tenure::merged`].

/// The namespace of the Leases.
pub const NAMESPACE: &str = "kube-system";
/// A Lease's name is this prefix followed by the node name.
pub const PREFIX: &str = "node-certificates-";

const HOLDER: &str = "corten.dev/holder";
const REVOKED: &str = "corten.dev/revoked";
const CUTOFF: &str = "corten.dev/cutoff";
/// The number of revoked machines that are listed. Earlier holders stay revoked through `Tenure::cutoff`.
const MAX_REVOKED: usize = 16;

/// The record of one node name. The default value revokes nothing.
///
/// A machine is identified by a fingerprint, which its certificates carry as the subject's OU.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tenure {
    /// The machine that holds the name, or empty if none does.
    holder: String,
    /// Former holders, the most recent first.
    revoked: Vec<String>,
    /// Certificates issued up to this Unix time are revoked, unless they belong to the holder.
    cutoff: i64,
}

impl Tenure {
    /// Reads the record from a Lease. `annotation` returns the value of one of the Lease's annotations.
    pub fn read<'a>(annotation: impl Fn(&str) -> Option<&'a str>) -> Self {
        let text = |name| annotation(name).unwrap_or_default();
        Self {
            holder: text(HOLDER).to_owned(),
            revoked: text(REVOKED).split_whitespace().map(str::to_owned).collect(),
            cutoff: text(CUTOFF).parse().unwrap_or_default(),
        }
    }

    #[must_use]
    pub fn annotations(&self) -> [(&'static str, String); 3] {
        [(HOLDER, self.holder.clone()), (REVOKED, self.revoked.join(" ")), (CUTOFF, self.cutoff.to_string())]
    }

    #[must_use]
    pub fn is_held_by(&self, machine: &str) -> bool {
        !machine.is_empty() && self.holder == machine
    }

    #[must_use]
    pub fn is_vacant(&self) -> bool {
        self.holder.is_empty()
    }

    #[must_use]
    pub fn has_revoked(&self, machine: &str) -> bool {
        self.revoked.iter().any(|other| other == machine)
    }

    /// Returns true if a certificate is revoked. `machine` is empty for certificates from older releases, which carry
    /// no fingerprint, and `issued_at` is a Unix time.
    #[must_use]
    pub fn revokes(&self, machine: &str, issued_at: i64) -> bool {
        !self.is_held_by(machine) && (self.has_revoked(machine) || issued_at <= self.cutoff)
    }

    /// Makes `machine` the holder, and revokes the previous holder. `since` is a Unix time before which `machine` had
    /// no certificates.
    pub fn hand_to(&mut self, machine: &str, since: i64) {
        if !self.is_held_by(machine) {
            self.vacate(since);
            self.revoked.retain(|other| other != machine);
            machine.clone_into(&mut self.holder);
        }
    }

    /// Frees the name. Revokes its holder, and all certificates issued up to the Unix time `cutoff`.
    pub fn vacate(&mut self, cutoff: i64) {
        let holder = std::mem::take(&mut self.holder);
        self.revoke(&holder);
        self.cutoff = self.cutoff.max(cutoff);
    }

    /// Revokes a machine that is not the holder. An empty `machine` stands for no machine, and is ignored.
    pub fn revoke(&mut self, machine: &str) {
        if !machine.is_empty() && !self.has_revoked(machine) {
            self.revoked.insert(0, machine.to_owned());
            self.revoked.truncate(MAX_REVOKED);
        }
    }

    /// Returns true if this record revokes the holder of `other`.
    #[must_use]
    pub fn has_revoked_holder_of(&self, other: &Self) -> bool {
        self.has_revoked(&other.holder)
    }

    /// Returns this record with the revocations of `remembered`, which may be older or newer.
    ///
    /// Revocations add up, so records can be merged in any order. The holder loses the name only if `remembered` lists
    /// its fingerprint, never because of a time. A revoked worker gets a new fingerprint before it joins again, but a
    /// control-plane machine can take its name back with the old one. Set `keep_holder` for the name of such a machine,
    /// or the two writers would undo each other's changes forever.
    #[must_use]
    pub fn merged(&self, remembered: &Self, keep_holder: bool) -> Self {
        let mut merged = self.clone();
        if !keep_holder && remembered.has_revoked_holder_of(self) {
            merged.vacate(0);
        }
        // A holder is exempt from the cutoff, so a later cutoff than the remembered one must keep the name vacant.
        if merged.is_vacant() && !merged.has_revoked_holder_of(remembered) && remembered.cutoff >= merged.cutoff {
            merged.holder.clone_from(&remembered.holder);
        }
        // A full list stays as it is, or machines that remember different lists would take turns in replacing it.
        for machine in &remembered.revoked {
            if merged.revoked.len() < MAX_REVOKED && !merged.has_revoked(machine) && !merged.is_held_by(machine) {
                merged.revoked.push(machine.clone());
            }
        }
        merged.cutoff = merged.cutoff.max(remembered.cutoff);
        merged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a record in which each machine is one letter.
    fn record((holder, revoked, cutoff): (&str, &str, i64)) -> Tenure {
        Tenure { holder: holder.to_owned(), revoked: revoked.chars().map(String::from).collect(), cutoff }
    }

    #[test]
    fn merging_adds_revocations_and_spares_the_present_holder() {
        let full = "bcdefghijklmnopq";
        for (case, stored, remembered, keep_holder, expected) in [
            ("removed after the snapshot", ("a", "", 1), ("", "a", 2), false, ("", "a", 2)),
            ("replaced after the snapshot", ("a", "", 1), ("c", "ba", 3), false, ("c", "ab", 3)),
            ("joined and removed after the snapshot", ("", "", 0), ("", "a", 2), false, ("", "a", 2)),
            ("joined after the snapshot", ("", "", 0), ("a", "", 1), false, ("a", "", 1)),
            ("the name was joined again", ("b", "a", 3), ("", "a", 2), false, ("b", "a", 3)),
            ("the memory has missed a removal", ("", "a", 1), ("a", "", 1), false, ("", "a", 1)),
            ("the memory has missed a later cutoff", ("", "", 2), ("a", "", 1), false, ("", "", 2)),
            ("the memory does not know the holder", ("c", "", 1), ("b", "a", 9), false, ("c", "a", 9)),
            ("a control plane has taken its name back", ("a", "", 1), ("", "ab", 2), true, ("a", "b", 2)),
            ("the list is full", ("r", full, 2), ("", "a", 1), false, ("r", full, 2)),
        ] {
            let merged = record(stored).merged(&record(remembered), keep_holder);
            assert_eq!(merged, record(expected), "{case}");
            assert_eq!(merged.merged(&record(remembered), keep_holder), merged, "{case}, merged twice");
        }
    }

    #[test]
    fn machines_with_different_memories_agree_after_one_write_each() {
        let mut records = Vec::new();
        for holder in ["", "a", "b", "c"] {
            for revoked in
                ["", "a", "b", "ab", "ba"].into_iter().filter(|list| holder.is_empty() || !list.contains(holder))
            {
                records.extend([1, 2].map(|cutoff| record((holder, revoked, cutoff))));
            }
        }
        for stored in &records {
            for (one, other) in records.iter().flat_map(|one| records.iter().map(move |other| (one, other))) {
                let first = stored.merged(one, false);
                let second = first.merged(other, false);
                assert_eq!(second.merged(&first, false), second, "{stored:?} {one:?} {other:?}");
                for machine in ["a", "b", "c"] {
                    let is_listed = [stored, one, other].iter().any(|record| record.has_revoked(machine));
                    assert_eq!(second.revokes(machine, 3), is_listed, "{machine}: {stored:?} {one:?} {other:?}");
                }
            }
        }
    }

    #[test]
    fn only_predecessors_are_revoked() {
        let mut tenure = Tenure::default();
        assert!(!tenure.revokes("", 1), "a name without a record must revoke nothing");
        // The numbers are Unix times. An empty machine stands for a certificate without a fingerprint.
        tenure.hand_to("first", 100);
        tenure.hand_to("second", 200);
        // Each row describes a certificate. Its time of issue can be wrong if the signer's clock is fast or slow.
        for (machine, issued_at, is_revoked, case) in [
            ("first", 250, true, "the predecessor, signed by a fast clock"),
            ("second", 150, false, "the holder, signed by a slow clock"),
            ("", 150, true, "a predecessor from an earlier version"),
            ("", 250, false, "a renewal by an earlier version"),
            ("third", 300, false, "a machine that joined after a snapshot that was then restored"),
        ] {
            assert_eq!(tenure.revokes(machine, issued_at), is_revoked, "{case}");
        }
        // Vacating revokes all certificates of the holder, and any other certificate issued up to the time 400.
        tenure.vacate(400);
        assert!(tenure.revokes("second", 450) && tenure.revokes("third", 300) && tenure.revokes("", 250));
        let written = tenure.annotations();
        assert_eq!(Tenure::read(|name| Some(written.iter().find(|one| one.0 == name)?.1.as_str())), tenure);
    }
}
