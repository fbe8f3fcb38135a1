//! Records which machine currently holds a node name, and which certificates for that name are revoked.
//!
//! This record is called the name's *tenure*. machined stores it in the annotations of a Lease that outlives the Node,
//! and the API server reads it to reject the certificates of machines that held the name before.
//!
//! The record revokes only what was issued in the past, instead of everything but the holder's certificates. That
//! matters after the store is restored from a snapshot: a machine that joined later is missing from the restored
//! record, and must keep working.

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
}

#[cfg(test)]
mod tests {
    use super::*;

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
