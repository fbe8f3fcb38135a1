//! Installs the libraries that `web/package-lock.json` pins, bundles the page, and lists its files for `src/assets.rs`.
//! The development dependencies are not installed. Everything is written to cargo's `OUT_DIR`, so the checkout does not
//! change.

#![allow(clippy::disallowed_methods, reason = "a build script may block")]

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The runbooks of the alerts, which are bundled with the page.
const RUNBOOKS: &str = "../../docs/runbooks";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=web");
    println!("cargo::rerun-if-changed={RUNBOOKS}");
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let web = fs::canonicalize("web")?;
    let runbooks = fs::canonicalize(RUNBOOKS).map_err(|error| format!("{RUNBOOKS}: {error}"))?;
    let lock = fs::read(web.join("package-lock.json"))?;
    // Skip `npm ci` if the lock file has not changed since the last run. The file `installed` is a copy of the lock
    // file from that run.
    if fs::read(out.join("installed")).ok().as_ref() != Some(&lock) {
        for name in ["package.json", "package-lock.json"] {
            fs::copy(web.join(name), out.join(name))?;
        }
        run("npm", &["ci", "--omit=dev", "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund"], &out)?;
        fs::write(out.join("installed"), lock)?;
    }
    fs::copy(web.join("bundle.mjs"), out.join("bundle.mjs"))?;
    run("node", &["bundle.mjs", &web.to_string_lossy(), &runbooks.to_string_lossy()], &out)?;
    let mut names = Vec::new();
    for entry in fs::read_dir(out.join("assets"))? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    // Generate a Rust slice of (name, content) pairs.
    let row = |name| format!("({name:?}, include_bytes!(concat!(env!(\"OUT_DIR\"), \"/assets/\", {name:?}))),\n");
    Ok(fs::write(out.join("assets.rs"), format!("&[{}]", names.iter().map(row).collect::<String>()))?)
}

fn run(program: &str, args: &[&str], directory: &Path) -> Result<(), Box<dyn Error>> {
    let status = Command::new(program).args(args).current_dir(directory).status();
    let status = status.map_err(|error| format!("{program}: {error}; install Node.js 26 or later, with npm"))?;
    if status.success() { Ok(()) } else { Err(format!("{program} {}: {status}", args.join(" ")).into()) }
}
