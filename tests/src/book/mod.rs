//! `cargo book` builds the documentation site from `docs/` with mdBook, and checks its links and its search.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use image::{Tool, workspace_root};

use crate::runner::{self, Selection};
use crate::support::{documents, packages};

const PROGRAMS: &[&str] = &["mdbook=0.5.2", "lychee=0.23.0"];
/// The directory that `docs/book.toml` names as the output.
const SITE: &str = ".corten/book";
/// The libraries that the scripts in `docs/theme/` load, and their licenses, each with its name in the site.
const LIBRARIES: &[(&str, &str)] = &[
    ("@mermaid-js/tiny/dist/mermaid.tiny.js", "mermaid.js"),
    ("@mermaid-js/tiny/LICENSE", "mermaid.LICENSE.txt"),
    ("@mermaid-js/tiny/THIRD_PARTY_NOTICES", "mermaid.NOTICES.txt"),
    ("minisearch/dist/umd/index.js", "minisearch.js"),
    ("minisearch/LICENSE.txt", "minisearch.LICENSE.txt"),
];
/// The Markdown files outside the site, which link into it.
const OTHER_DOCUMENTS: &[&str] =
    &["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "RELEASING.md", "SECURITY.md"];

/// Builds the site and checks it.
///
/// # Errors
/// A tool cannot be installed, a page is missing from the table of contents, mdBook warns, a link is broken, or the
/// search misses a page.
pub fn run() -> Result<()> {
    runner::run(&Selection::default(), &["tests"], vec![runner::test("book", build_and_check)])
}

fn build_and_check() -> Result<()> {
    check_table_of_contents()?;
    let Some(programs) = packages::programs(PROGRAMS)? else { return Ok(()) };
    build(&programs.join("mdbook"))?;
    add_libraries()?;
    check_links(&programs.join("lychee"))?;
    let script = workspace_root().join("tests/src/book/search.mjs");
    image::run(Command::new("node").arg(script).arg(workspace_root().join(SITE)))?;
    println!("  the site is in {SITE}; open its index.html");
    Ok(())
}

/// mdBook silently leaves out a page that `SUMMARY.md` does not list.
fn check_table_of_contents() -> Result<()> {
    let summary = fs::read_to_string(documents::directory().join("SUMMARY.md")).context("docs/SUMMARY.md")?;
    let mut unlisted = documents::pages()?;
    unlisted.retain(|page| page != "SUMMARY.md" && !summary.contains(&format!("]({page})")));
    ensure!(unlisted.is_empty(), "docs/SUMMARY.md lacks these pages: {}", unlisted.join(", "));
    Ok(())
}

/// Treats warnings as errors, since they report text that the page loses, such as a placeholder taken for an HTML tag.
fn build(mdbook: &Path) -> Result<()> {
    let mut command = Command::new(mdbook);
    let output = command.arg("build").arg(documents::directory()).env("MDBOOK_LOG", "warn").output()?;
    let warnings = String::from_utf8_lossy(&output.stderr);
    // A large search index is the price of a searchable reference. Browsers load it only when the reader searches.
    let is_clean = warnings.lines().all(|line| line.contains("search index is very large"));
    ensure!(output.status.success() && is_clean, "mdbook: {warnings}");
    Ok(())
}

/// Copies the [`LIBRARIES`] into the site, so that the site needs no other server.
fn add_libraries() -> Result<()> {
    image::ensure_tools(&[Tool::new("npm", "npm")])?;
    let work = tempfile::tempdir()?;
    for name in ["package.json", "package-lock.json"] {
        fs::copy(documents::directory().join("theme").join(name), work.path().join(name))?;
    }
    let install = ["ci", "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund"];
    image::run(Command::new("npm").args(install).current_dir(&work))?;
    for (source, name) in LIBRARIES {
        let copy = workspace_root().join(SITE).join(name);
        fs::copy(work.path().join("node_modules").join(source), copy).context(*source)?;
    }
    Ok(())
}

/// Checks the links to files and to their headings. Links to other sites are not followed.
fn check_links(lychee: &Path) -> Result<()> {
    let site = workspace_root().join(SITE);
    let mut command = Command::new(lychee);
    command.args(["--offline", "--include-fragments", "--no-progress", "--index-files", "index.html,."]);
    command.arg("--root-dir").arg(&site).arg(format!("{SITE}/**/*.html")).args(OTHER_DOCUMENTS);
    let output = command.current_dir(workspace_root()).output()?;
    let report = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "lychee: {}", String::from_utf8_lossy(&report));
    Ok(())
}
