//! The files that a guide shows, each as a code block whose first line is a comment with the file's name.

use std::fs;

use anyhow::{Context as _, Error, Result};
use serde_json::Value;

/// A page in `docs/`.
#[derive(Clone, Copy)]
pub struct Guide(pub &'static str);

impl Guide {
    pub fn file(self, name: &str) -> Result<String> {
        let page = fs::read_to_string(image::workspace_root().join("docs").join(self.0)).context(self.0)?;
        find_block(&page, name).with_context(|| format!("{} does not show the file {name}", self.0))
    }

    /// Returns a file that is a patch for the machine configuration.
    pub fn patch(self, name: &str) -> Result<Value> {
        apimachinery::config_file::parse_lenient(&self.file(name)?).map_err(Error::msg).with_context(|| name.to_owned())
    }
}

/// Returns the lines after the comment, without the indentation that a block has in a list.
fn find_block(page: &str, name: &str) -> Option<String> {
    let comment = format!("# {name}");
    let mut lines = page.lines().skip_while(|line| line.trim_start() != comment);
    let indentation = lines.next()?.strip_suffix(&comment)?;
    let block = lines.take_while(|line| line.trim() != "```");
    Some(block.flat_map(|line| [line.strip_prefix(indentation).unwrap_or(line), "\n"]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_in_a_list_loses_its_indentation() {
        let page = "1. Save it.\n\n   ```yaml\n   # a.yaml\n   a:\n     b: 1\n   ```\n\n```yaml\n# c.yaml\nc: 2\n```\n";
        assert_eq!(find_block(page, "a.yaml").as_deref(), Some("a:\n  b: 1\n"));
        assert_eq!(find_block(page, "c.yaml").as_deref(), Some("c: 2\n"));
        assert_eq!(find_block(page, "d.yaml"), None);
    }
}
