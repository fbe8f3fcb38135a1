//! The committed record of when, and on which commit, each long run last passed.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

pub const FILE: &str = "tests/long-runs.tsv";
const HEADER: &str =
    "# When each long run last passed: time, commit, arguments of cargo. Written by `cargo long-runs`.";

pub struct Pass {
    /// In UTC, as RFC 3339.
    pub time: String,
    pub commit: String,
}

pub struct Record<'a> {
    checkout: &'a Path,
    pub passes: BTreeMap<String, Pass>,
}

impl<'a> Record<'a> {
    pub fn read(checkout: &'a Path) -> Result<Self> {
        let text = fs::read_to_string(checkout.join(FILE)).context(FILE)?;
        let mut passes = BTreeMap::new();
        for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.starts_with('#')) {
            match line.split('\t').collect::<Vec<_>>()[..] {
                [time, commit, run] if commit.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                    passes.insert(run.to_owned(), Pass { time: time.to_owned(), commit: commit.to_owned() });
                }
                _ => bail!("{FILE}:{number}: expected a time, a commit and a run, separated by tabs"),
            }
        }
        Ok(Record { checkout, passes })
    }

    /// Whether the run has passed on the code that the checkout has now.
    pub fn is_current(&self, run: &str) -> bool {
        self.passes.get(run).is_some_and(|pass| self.has_code_of(&pass.commit))
    }

    /// Returns the commit that is checked out.
    ///
    /// # Errors
    /// The checkout differs from it.
    pub fn head(&self) -> Result<String> {
        let commit = self.git("rev-parse HEAD")?;
        ensure!(self.has_code_of(&commit), "commit your changes first: a pass is recorded for a commit");
        Ok(commit)
    }

    /// Writes down that the run has passed just now.
    ///
    /// # Errors
    /// The checkout no longer has the code of `commit`, or the file cannot be written.
    pub fn add(&mut self, run: &str, commit: &str) -> Result<()> {
        ensure!(self.has_code_of(commit), "the checkout has changed during `cargo {run}`, so that is not recorded");
        let pass = Pass { time: format!("{:.0}", jiff::Timestamp::now()), commit: commit.to_owned() };
        self.passes.insert(run.to_owned(), pass);
        self.write()
    }

    /// Withdraws a pass on this code, after the run has failed on it.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn withdraw(&mut self, run: &str) -> Result<()> {
        if self.is_current(run) {
            self.passes.remove(run);
            self.write()?;
        }
        Ok(())
    }

    fn write(&self) -> Result<()> {
        let rows: Vec<String> =
            self.passes.iter().map(|(run, pass)| format!("{}\t{}\t{run}\n", pass.time, pass.commit)).collect();
        fs::write(self.checkout.join(FILE), format!("{HEADER}\n{}", rows.concat())).context(FILE)
    }

    /// The record and the changelog may differ, since they are committed between the runs and the release.
    /// A commit that was rewritten does not count, because no other clone has it.
    fn has_code_of(&self, commit: &str) -> bool {
        let is_empty = |words: &str| self.git(words).is_ok_and(|files| files.is_empty());
        is_empty(&format!("merge-base --is-ancestor {commit} HEAD"))
            && is_empty(&format!("diff --name-only {commit} -- :!{FILE} :!CHANGELOG.md"))
            && is_empty("ls-files --others --exclude-standard")
    }

    fn git(&self, words: &str) -> Result<String> {
        let output = Command::new("git").args(words.split(' ')).current_dir(self.checkout).output().context("git")?;
        ensure!(output.status.success(), "git {words}: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_lasts_until_the_code_changes() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str| fs::write(folder.path().join(name), HEADER).unwrap();
        let record = || Record::read(folder.path()).unwrap();
        let commit = || {
            record().git("add --all").unwrap();
            record().git("-c user.name=test -c user.email=test@example.com commit --no-gpg-sign -m test").unwrap();
        };
        fs::create_dir(folder.path().join("tests")).unwrap();
        write(FILE);
        record().git("init").unwrap();
        commit();
        let first = record().head().unwrap();
        record().add("api twin", &first).unwrap();
        write("CHANGELOG.md");
        commit();
        assert!(record().is_current("api twin") && !record().is_current("api history"));

        let second = record().head().unwrap();
        record().add("api history", &second).unwrap();
        record().withdraw("api history").unwrap();
        assert!(record().is_current("api twin") && !record().is_current("api history"));
        record().add("api history", &second).unwrap();
        record().git("reset --soft HEAD~").unwrap();
        commit();
        assert!(record().is_current("api twin") && !record().is_current("api history"));

        write("code.rs");
        assert!(record().head().is_err());
        commit();
        assert!(!record().is_current("api twin"));
        assert!(record().add("api history", &first).is_err());
    }

    #[test]
    fn the_committed_record_is_valid() {
        Record::read(image::workspace_root()).unwrap();
    }
}
