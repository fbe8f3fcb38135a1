//! Runs the checks of the page's own code, with the tools that `build.rs` has fetched.

use std::process::Command;

fn node(args: &[&str]) {
    let output = Command::new("node")
        .args(args)
        .current_dir(concat!(env!("CARGO_WORKSPACE_DIR"), "services/dashboard"))
        .output()
        .unwrap();
    let [out, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "node {}\n{out}{errors}", args.join(" "));
}

fn prettier(mode: &str) {
    let program = concat!(env!("OUT_DIR"), "/node_modules/.bin/prettier");
    node(&[program, mode, "web", "../../tests/src/scenarios/operations/ui/browser/*.mjs"]);
}

#[test]
fn the_model_decides_rightly() {
    node(&["--test", "web/src/model/model.test.js"]);
}

#[test]
fn scripts_are_formatted() {
    prettier("--check");
}

#[test]
#[ignore = "rewrites the files"]
fn bless_format() {
    prettier("--write");
}
