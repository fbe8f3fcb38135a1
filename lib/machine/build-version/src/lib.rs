//! The version of a build: the workspace's version, with the commit as SemVer's build metadata (`0.2.0+1a2b3c4d`).
//!
//! This crate runs git. It must never be used by a library's build script, because each commit would then recompile
//! everything that depends on that library. Start reading at [`emit`].
#![expect(clippy::disallowed_methods, reason = "only build scripts call this crate")]

use std::path::{Path, PathBuf};
use std::process::Command;

/// The length of the abbreviated commit hash. Git's own abbreviation grows with the size of the clone, which would make
/// builds of one commit differ.
const COMMIT_DIGITS: usize = 8;

/// Git pathspecs that exclude the documents and the results file of `cargo long-runs`. These files may change while a
/// long-running test uses a built image, and the version must then stay the same.
pub const CODE_ONLY: [&str; 3] = [":!tests/long-runs.tsv", ":!*.md", ":!docs"];

/// Sets `CORTEN_VERSION` for the program whose build script calls this.
///
/// The version does not reflect uncommitted changes, because every edit would then rebuild every program.
pub fn emit() {
    let checkout = Path::new(".");
    println!("cargo::rustc-env=CORTEN_VERSION={}", of_commit(checkout));
    println!("cargo::rerun-if-changed=build.rs");
    for path in head_files(checkout) {
        println!("cargo::rerun-if-changed={}", path.display());
    }
}

/// Returns the version of a checkout. It ends in `.dirty` if tracked code has uncommitted changes, and in `+unknown` if
/// git cannot name the commit.
pub fn of_checkout(checkout: &Path) -> String {
    let status = [&["status", "--porcelain", "--untracked-files=no", "--"][..], &CODE_ONLY].concat();
    let changes = git(checkout, &status).unwrap_or_default();
    of_commit(checkout) + if changes.is_empty() { "" } else { ".dirty" }
}

fn of_commit(checkout: &Path) -> String {
    let commit = git(checkout, &["rev-parse", "HEAD"]).unwrap_or_default();
    format!("{}+{}", env!("CARGO_PKG_VERSION"), commit.get(..COMMIT_DIGITS).unwrap_or("unknown"))
}

/// Lists the files to watch, at least one of which changes whenever HEAD moves. The reflog (`logs/HEAD`) is included
/// because a branch in `packed-refs` has no file of its own to watch.
fn head_files(checkout: &Path) -> Vec<PathBuf> {
    let branch = git(checkout, &["symbolic-ref", "HEAD"]);
    let names = ["HEAD", "logs/HEAD", "reftable"].into_iter().chain(branch.as_deref());
    let paths = names.filter_map(|name| git(checkout, &["rev-parse", "--git-path", name]));
    // Cargo treats a missing file as changed, and would rerun the build script every time.
    paths.map(|path| checkout.join(path)).filter(|path| path.exists()).collect()
}

fn git(checkout: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--no-optional-locks").args(arguments).current_dir(checkout).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_version_follows_the_checkout() {
        let folder = tempfile::tempdir().unwrap();
        let checkout = folder.path();
        let run = |line: &str| {
            let line = format!("-c user.name=test -c user.email=test@example.com -c commit.gpgsign=false {line}");
            git(checkout, &Vec::from_iter(line.split(' '))).unwrap()
        };
        let metadata = || of_checkout(checkout).split_once('+').unwrap().1.to_owned();
        run("-c init.defaultRefFormat=files init");
        assert_eq!(metadata(), "unknown");
        fs::write(checkout.join("file"), "").unwrap();
        // `CODE_ONLY` excludes these files, so changing them must not make the version dirty.
        let others = ["tests/long-runs.tsv", "tests/README.md"].map(|name| checkout.join(name));
        fs::create_dir(checkout.join("tests")).unwrap();
        for path in &others {
            fs::write(path, "").unwrap();
        }
        run("add file tests");
        run("commit -m first");
        for path in &others {
            fs::write(path, "changed").unwrap();
        }
        assert!(!metadata().ends_with(".dirty"));

        // Commit on an ordinary branch (`status` changes nothing), on a packed branch, and with a detached HEAD.
        for preparation in ["status", "pack-refs --all", "checkout --detach"] {
            run(preparation);
            let watched = head_files(checkout);
            let contents = || Vec::from_iter(watched.iter().map(|path| fs::read(path).unwrap()));
            let before = contents();
            fs::write(checkout.join("file"), preparation).unwrap();
            assert!(metadata().ends_with(".dirty"));
            run("commit --all -m next");
            assert_eq!(metadata(), run("rev-parse --short=8 HEAD"));
            assert_ne!(contents(), before, "cargo would miss a commit after git {preparation}");
        }
    }
}
