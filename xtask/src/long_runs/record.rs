//! Reads and writes `tests/long-runs.tsv`, the committed record of each long run's last result. Long runs are the tests
//! that are too slow for `cargo verify`, and a release requires a recent pass of each.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use jiff::{SignedDuration, Timestamp};

pub const FILE: &str = "tests/long-runs.tsv";
const HEADER: &str = "# The last result of each long run: time, result, seconds, commit, arguments of cargo. Written by `cargo long-runs`.";

/// The last result of each run. The key is the cargo command line that starts the run.
pub type Record = BTreeMap<String, Entry>;

#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    pub finished: Timestamp,
    pub passed: bool,
    pub duration: SignedDuration,
    pub commit: String,
}

/// Reads the record of a checkout.
///
/// # Errors
/// The file is missing, has a malformed line, or has two lines for one run, as a merge can leave.
pub fn read(checkout: &Path) -> Result<Record> {
    let text = fs::read_to_string(checkout.join(FILE)).context(FILE)?;
    let mut record = Record::new();
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.starts_with('#')) {
        let (run, entry) = parse(line).with_context(|| format!("{FILE}:{number}"))?;
        ensure!(!record.contains_key(&run), "{FILE}:{number}: `{run}` has a result already; keep only the newer one");
        record.insert(run, entry);
    }
    Ok(record)
}

fn parse(line: &str) -> Result<(String, Entry)> {
    let [time, result @ ("passed" | "failed"), seconds, commit, run] = Vec::from_iter(line.split('\t'))[..] else {
        bail!("expected a time, passed or failed, seconds, a commit and a run, separated by tabs");
    };
    ensure!(!commit.is_empty(), "the commit is missing");
    let entry = Entry {
        finished: time.parse().context("the time")?,
        passed: result == "passed",
        duration: SignedDuration::from_secs(seconds.parse::<u32>().context("the seconds")?.into()),
        commit: commit.to_owned(),
    };
    Ok((run.to_owned(), entry))
}

/// Records a result. The file is replaced in one step, so that an interruption cannot damage it.
///
/// # Errors
/// The file cannot be read or written.
pub fn insert(checkout: &Path, run: &str, entry: Entry) -> Result<()> {
    let mut record = read(checkout)?;
    record.insert(run.to_owned(), entry);
    let mut text = format!("{HEADER}\n");
    for (run, Entry { finished, passed, duration, commit }) in record {
        let result = if passed { "passed" } else { "failed" };
        text += &format!("{finished:.0}\t{result}\t{}\t{commit}\t{run}\n", duration.as_secs());
    }
    let file = checkout.join(FILE);
    let partial = file.with_extension("partial");
    fs::write(&partial, text).and_then(|()| fs::rename(partial, file)).context(FILE)
}

/// Returns the commit that is checked out. Documentation and the record itself may have uncommitted changes.
///
/// # Errors
/// Other files have uncommitted changes.
pub fn tested_commit(checkout: &Path) -> Result<String> {
    let changes = git(checkout, &format!("status --porcelain -- {}", build_version::CODE_ONLY.join(" ")))?;
    ensure!(changes.is_empty(), "results are recorded for a commit, so commit these changes first:\n{changes}");
    git(checkout, "rev-parse --short=12 HEAD")
}

fn git(checkout: &Path, words: &str) -> Result<String> {
    let output = image::run(Command::new("git").args(words.split(' ')).current_dir(checkout))?;
    Ok(String::from_utf8_lossy(&output).trim_end().to_owned())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Makes a repository with one commit and an empty record.
    pub fn new_checkout() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let checkout = folder.path();
        git(checkout, "init").unwrap();
        git(checkout, "-c user.name=test -c user.email=test@example.com commit --no-gpg-sign --allow-empty -m test")
            .unwrap();
        fs::create_dir(checkout.join("tests")).unwrap();
        fs::write(checkout.join(FILE), "").unwrap();
        folder
    }

    #[test]
    fn results_are_read_back_and_a_malformed_line_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let checkout = folder.path();
        fs::create_dir(checkout.join("tests")).unwrap();
        let line = "2027-01-03T02:00:00Z\tfailed\t61\t1a2b3c\tapi twin --thorough";
        fs::write(checkout.join(FILE), line.replace("failed", "passed")).unwrap();
        // The file has a pass of the same run, which inserting the failure must replace.
        let (run, entry) = parse(line).unwrap();
        insert(checkout, &run, entry.clone()).unwrap();
        assert_eq!(fs::read_to_string(checkout.join(FILE)).unwrap(), format!("{HEADER}\n{line}\n"));
        assert_eq!(read(checkout).unwrap(), Record::from([(run, entry)]));
        // Each pair corrupts one part of the line.
        for (good, bad) in [("failed", "ok"), ("61", "-1"), ("2027-01", "January"), ("1a2b3c", ""), ("\t", " ")] {
            fs::write(checkout.join(FILE), format!("{HEADER}\n{}\n", line.replace(good, bad))).unwrap();
            assert_eq!(read(checkout).unwrap_err().to_string(), format!("{FILE}:2"));
        }
        // Two lines for the same run are rejected.
        fs::write(checkout.join(FILE), format!("{line}\n{}\n", line.replace("failed", "passed"))).unwrap();
        assert!(read(checkout).unwrap_err().to_string().contains("has a result already"));
    }

    #[test]
    fn only_changed_code_must_be_committed() {
        let folder = new_checkout();
        let checkout = folder.path();
        for (file, is_allowed) in [(FILE, true), ("README.md", true), ("docs/map.png", true), ("tests/code.rs", false)]
        {
            let path = checkout.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
            assert_eq!(tested_commit(checkout).is_ok(), is_allowed, "{file}");
        }
    }

    #[test]
    fn the_committed_record_is_valid() {
        read(image::workspace_root()).unwrap();
    }
}
