//! The record of which machine holds a node name, and whose certificates for that name are revoked.
//!
//! machined writes it into the annotations of a Lease that outlives the Node, and the API server reads it. It speaks
//! only of the past: a machine that came later is unknown to a restored snapshot, and is not revoked by it.

/// The namespace of the Leases.
pub const NAMESPACE: &str = "kube-system";
/// The start of a Lease's name, before that of the node.
pub const PREFIX: &str = "node-certificates-";

const HOLDER: &str = "corten.dev/holder";
const REVOKED: &str = "corten.dev/revoked";
const CUTOFF: &str = "corten.dev/cutoff";
/// Earlier machines are covered by the cutoff.
const MAX_REVOKED: usize = 16;

/// Machines are named by a fingerprint, which their certificates have as subject OU. The default revokes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tenure {
    holder: String,
    revoked: Vec<String>,
    /// In Unix seconds. Revokes what was issued until then to others than the holder, or names no machine.
    cutoff: i64,
}

impl Tenure {
    /// Reads the record through a look-up of annotations.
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

    /// Judges a certificate by its machine, which may be empty, and the Unix time of its issue.
    #[must_use]
    pub fn revokes(&self, machine: &str, issued_at: i64) -> bool {
        !self.is_held_by(machine) && (self.has_revoked(machine) || issued_at <= self.cutoff)
    }

    /// Gives the name to a machine that had no certificates before the Unix time `since`.
    pub fn hand_to(&mut self, machine: &str, since: i64) {
        if !self.is_held_by(machine) {
            self.vacate(since);
            self.revoked.retain(|other| other != machine);
            machine.clone_into(&mut self.holder);
        }
    }

    /// Revokes the holder, and all that was issued until the Unix time `cutoff`.
    pub fn vacate(&mut self, cutoff: i64) {
        let holder = std::mem::take(&mut self.holder);
        self.revoke(&holder);
        self.cutoff = self.cutoff.max(cutoff);
    }

    /// Revokes a machine that is not the holder.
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
        assert!(!tenure.revokes("", 1), "a cluster from before there were records");
        tenure.hand_to("first", 100);
        tenure.hand_to("second", 200);
        for (machine, issued_at, is_revoked, case) in [
            ("first", 250, true, "the predecessor, signed by a fast clock"),
            ("second", 150, false, "the holder, signed by a slow clock"),
            ("", 150, true, "a predecessor from an earlier version"),
            ("", 250, false, "a renewal by an earlier version"),
            ("third", 300, false, "a machine that joined after the snapshot"),
        ] {
            assert_eq!(tenure.revokes(machine, issued_at), is_revoked, "{case}");
        }
        tenure.vacate(400);
        assert!(tenure.revokes("second", 450) && tenure.revokes("third", 300) && tenure.revokes("", 250));
        let written = tenure.annotations();
        assert_eq!(Tenure::read(|name| Some(written.iter().find(|one| one.0 == name)?.1.as_str())), tenure);
    }
}
