//! Runs the unit tests of the page's scripts in Node.js, with the libraries that `build.rs` has installed.
//! `cargo dashboard` checks their types, lints and format.
#![expect(clippy::disallowed_methods, reason = "a test may block")]

use std::path::Path;
use std::process::Command;

const WEB: &str = concat!(env!("CARGO_WORKSPACE_DIR"), "services/dashboard/web");
const NODE_MODULES: &str = concat!(env!("OUT_DIR"), "/node_modules");

fn assert_succeeds(command: &mut Command) {
    let output = command.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{command:?}\n{stdout}{}", String::from_utf8_lossy(&output.stderr));
}

/// Runs one file of tests. The file is bundled first, because the libraries are installed in `OUT_DIR`, and Node.js
/// would look for them next to the sources.
fn run_tests(file: &str) {
    let directory = tempfile::tempdir().unwrap();
    let bundle = directory.path().join("bundle.test.mjs");
    let mut esbuild = Command::new("node");
    esbuild.arg(Path::new(NODE_MODULES).join(".bin/esbuild")).env("NODE_PATH", NODE_MODULES).current_dir(WEB);
    esbuild.args([file, "--bundle", "--platform=node", "--format=esm"]).arg(format!("--outfile={}", bundle.display()));
    assert_succeeds(&mut esbuild);
    assert_succeeds(Command::new("node").arg("--test").arg(bundle));
}

#[test]
fn the_tests_of_the_model_pass() {
    run_tests("src/model/model.test.js");
}

#[test]
fn the_tests_of_live_lists_pass() {
    run_tests("src/api/watch.test.js");
}
