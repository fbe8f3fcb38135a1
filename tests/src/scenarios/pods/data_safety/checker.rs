//! The model of what each claim must hold. It knows only what pods have acknowledged and which commands were confirmed,
//! and shares no code with the product.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result, ensure};

/// The origin of the writers in the cluster under test.
pub const PRODUCTION: &str = "production";

/// The content of a volume, as `test-web journal` sums it up: each writer in turn, with the number of its last record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records(Vec<(String, u64)>);

impl Records {
    /// Returns true if `earlier` is a prefix of these records.
    fn includes(&self, earlier: &Records) -> bool {
        let Some(((writer, last), finished)) = earlier.0.split_last() else { return true };
        let continued = self.0.get(finished.len());
        self.0.starts_with(finished) && continued.is_some_and(|(name, number)| name == writer && number >= last)
    }
}

impl FromStr for Records {
    type Err = Error;

    fn from_str(line: &str) -> Result<Records> {
        let parse = |word: &str| {
            let (writer, last) = word.split_once(':')?;
            Some((writer.to_owned(), last.parse().ok()?))
        };
        let writers: Option<Vec<_>> = line.split_whitespace().map(parse).collect();
        writers.map(Records).with_context(|| format!("the pod says {line:?}"))
    }
}

impl fmt::Display for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<String> = self.0.iter().map(|(writer, last)| format!("{writer}:{last}")).collect();
        write!(f, "[{}]", words.join(" "))
    }
}

#[derive(Debug, Default)]
pub struct Checker {
    /// The records that the next pod of each claim must find.
    claims: BTreeMap<String, Records>,
    /// The records that were acknowledged before each backup or snapshot was requested.
    copies: BTreeMap<String, Records>,
}

impl Checker {
    /// Judges a line that a pod of the claim has just printed.
    pub fn acknowledge(&mut self, claim: &str, line: &str) -> Result<()> {
        let found: Records = line.parse().with_context(|| format!("a write to {claim} has failed"))?;
        let expected = self.claims.entry(claim.to_owned()).or_default();
        ensure!(found.includes(expected), "a pod of {claim} runs on {found}, but {expected} was acknowledged");
        let is_own = found.0.iter().all(|(writer, _)| writer.starts_with(PRODUCTION));
        ensure!(is_own, "a pod of {claim} runs on the data of another cluster: {found}");
        *expected = found;
        Ok(())
    }

    /// Notes a backup or a snapshot. No line may have been judged since it was requested.
    pub fn copied(&mut self, claim: &str, copy: &str) {
        self.copies.insert(copy.to_owned(), self.claims.get(claim).cloned().unwrap_or_default());
    }

    pub fn knows(&self, copy: &str) -> bool {
        self.copies.contains_key(copy)
    }

    /// Notes a confirmed command that gives the claim the content of a backup or a snapshot.
    pub fn restored(&mut self, claim: &str, copy: &str) -> Result<()> {
        let records = self.copies.get(copy).with_context(|| format!("nobody has made {copy}"))?;
        self.claims.insert(claim.to_owned(), records.clone());
        Ok(())
    }

    /// Notes that the claim was deleted on purpose.
    pub fn deleted(&mut self, claim: &str) {
        self.claims.remove(claim);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays events that are separated by commas. A writer `p1` is one of production, and `d1` one of a drill.
    fn play(events: &str) -> Result<()> {
        let mut checker = Checker::default();
        for event in events.split(", ") {
            match event {
                "backup" => checker.copied("data", "backup"),
                "restore" => checker.restored("data", "backup")?,
                "delete" => checker.deleted("data"),
                line => checker.acknowledge("data", &line.replace('p', PRODUCTION))?,
            }
        }
        Ok(())
    }

    #[test]
    fn records_may_go_only_by_a_confirmed_command() {
        for (events, violation) in [
            ("p1:1, p1:5, p1:7 p2:8", None),
            // An empty volume, older data, and older data that has since outgrown the lost records.
            ("p1:5, p2:1", Some("was acknowledged")),
            ("p1:5, p1:4 p2:5", Some("was acknowledged")),
            ("p1:5 p2:6, p1:5 p3:90", Some("was acknowledged")),
            ("p1:5 p2:6, p1:6 p2:7", Some("was acknowledged")),
            ("p1:5, delete, p2:1", None),
            // A backup may have more than was acknowledged before it, but not less.
            ("p1:5, backup, p1:9, restore, p1:6 p2:7", None),
            ("p1:5, backup, p1:9, restore, p1:4 p2:5", Some("was acknowledged")),
            // The volume that a restore has replaced comes back.
            ("p1:5, backup, p1:9, restore, p1:5 p2:6, p1:9 p3:10", Some("was acknowledged")),
            ("p1:5, backup, restore, p1:5 d1:8 p2:9", Some("another cluster")),
            ("p1:5, restore", Some("nobody has made")),
            ("p1:5, failed: no room", Some("a write to data has failed")),
        ] {
            match (play(events), violation) {
                (Err(error), Some(text)) => assert!(error.to_string().contains(text), "{events}: {error}"),
                (outcome, _) => assert_eq!(outcome.is_ok(), violation.is_none(), "{events}: {outcome:?}"),
            }
        }
    }
}
