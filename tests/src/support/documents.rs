//! Finds the pages of the documentation site.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

pub fn directory() -> PathBuf {
    image::workspace_root().join("docs")
}

/// Returns the sorted paths of all Markdown files, relative to [`directory`].
pub fn pages() -> Result<Vec<String>> {
    let mut find = Command::new("find");
    let listing = image::run(find.args([".", "-name", "*.md", "-printf", "%P\\n"]).current_dir(directory()))?;
    let mut pages: Vec<String> = String::from_utf8(listing)?.lines().map(str::to_owned).collect();
    pages.sort();
    Ok(pages)
}
