//! Generates the release notes from the newest section of `CHANGELOG.md`.

use anyhow::{Context as _, Result, ensure};

const DRAFT: &str = "**This is a draft. Its files were not tested, and the long runs were not required to pass.**\n\n";
const WHERE_TO_BEGIN: &str = "To install, take your board's ISO and `cortenctl`, and follow \
    `docs/install/bare-metal.md`. That and the other linked files are in the repository at this commit; \
    `RELEASING.md` describes every file of the release.";

/// Renders the notes of a version such as `0.2.0+1a2b3c4d`.
///
/// # Errors
/// The newest section is empty, or its title is not the version number. A draft may have any title.
pub fn from_changelog(changelog: &str, version: &str, is_draft: bool) -> Result<String> {
    let newest = changelog.split("\n## ").nth(1).and_then(|section| section.trim().split_once('\n'));
    let (title, changes) = newest.context("the newest section of CHANGELOG.md is empty")?;
    let (number, _) = version.split_once('+').unwrap_or((version, ""));
    ensure!(is_draft || title == number, "CHANGELOG.md begins with \"## {title}\", but the version is {number}");
    Ok(format!("# Corten {version}\n\n{WHERE_TO_BEGIN}\n\n{}{}\n", if is_draft { DRAFT } else { "" }, changes.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_section_must_have_the_version_as_its_title() {
        // `newest` is the title and text of the newest section. The second argument is true for a draft.
        let notes = |newest: &str, is_draft| {
            let changelog = format!("# Changelog\n\nText.\n\n## {newest}\n\n## 0.1.0\n\n- Old.\n");
            from_changelog(&changelog, "0.2.0+1a2b3c4d", is_draft).map_err(|error| error.to_string())
        };
        assert_eq!(
            notes("0.2.0\n\n### Added\n- New.", false).unwrap(),
            format!("# Corten 0.2.0+1a2b3c4d\n\n{WHERE_TO_BEGIN}\n\n### Added\n- New.\n")
        );
        assert!(notes("Unreleased\n\n- New.", false).unwrap_err().contains("the version is 0.2.0"));
        assert!(notes("Unreleased\n\n- New.", true).unwrap().ends_with(&format!("{DRAFT}- New.\n")));
        assert!(notes("0.2.0", true).unwrap_err().contains("empty"));
    }
}
