//! The section of the release notes that states the version of each container runtime, and until when its project
//! supports it.

use anyhow::{Context as _, Result};
use jiff::civil::{Date, date};
use serde_json::Value;

const RUNTIMES: [&str; 3] = ["containerd", "crun", "runc"];

/// When a project stops publishing fixes for a version.
#[derive(Clone, Copy)]
enum End {
    On(Date),
    /// The project names no date. The text says what it does instead.
    Undated(&'static str),
}

/// The ends of support by the beginning of the version, from the file `RELEASES.md` of each project. runc supports its
/// three latest minor versions.
const ENDS: [(&str, &str, End); 9] = [
    ("containerd", "2.1.", End::On(date(2026, 7, 3))),
    ("containerd", "2.2.", End::On(date(2026, 11, 6))),
    ("containerd", "2.3.", End::On(date(2028, 4, 30))),
    ("containerd", "2.4.", End::On(date(2027, 5, 16))),
    ("crun", "", End::Undated("the project publishes no schedule")),
    ("runc", "1.3.", End::On(date(2026, 11, 27))),
    ("runc", "1.4.", End::Undated("with the release of runc 1.7")),
    ("runc", "1.5.", End::Undated("with the release of runc 1.8")),
    ("runc", "1.6.", End::Undated("with the release of runc 1.9")),
];

/// Renders the section from the SBOMs of the release's images. `today` is the day of the commit.
///
/// # Errors
/// An SBOM lacks a runtime, or the end of a version's support is not recorded here.
pub fn section(sboms: &[Value], today: Date) -> Result<String> {
    let mut rows = Vec::new();
    for name in RUNTIMES {
        for sbom in sboms {
            let package = sbom["packages"].as_array().into_iter().flatten().find(|package| package["name"] == name);
            let version = package.and_then(|package| package["versionInfo"].as_str());
            let version = version.with_context(|| format!("the SBOM {} does not list {name}", sbom["name"]))?;
            let row = format!("| {name} | {version} | {} |\n", end_of_support(name, version, today)?);
            // Debian can have different builds for two architectures.
            if !rows.contains(&row) {
                rows.push(row);
            }
        }
    }
    Ok(format!(
        "\n### Versions of the container runtimes\n\n\
         | Program | Debian's version | End of upstream support |\n|---|---|---|\n{}\n\
         `docs/containers/runtimes.md` shows how to build an image with another version of containerd.\n",
        rows.concat()
    ))
}

fn end_of_support(name: &str, version: &str, today: Date) -> Result<String> {
    let found = ENDS.iter().find(|(runtime, start, _)| *runtime == name && version.starts_with(start));
    let (.., end) = found.with_context(|| format!("add the end of support of {name} {version} to {}", file!()))?;
    Ok(match *end {
        End::On(day) if day <= today => format!("**ended on {day}**"),
        End::On(day) => day.to_string(),
        End::Undated(text) => text.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn notes(containerd: &[&str]) -> Result<String> {
        let sbom = |version: &&str| {
            let packages = [("containerd", *version), ("crun", "1.28-1"), ("runc", "1.4.3+ds1-1")];
            json!({"packages": packages.map(|(name, version)| json!({"name": name, "versionInfo": version}))})
        };
        section(&Vec::from_iter(containerd.iter().map(sbom)), date(2027, 1, 1))
    }

    #[test]
    fn each_version_is_listed_once_with_its_end_of_support() {
        let text = notes(&["2.1.9+ds1-5", "2.3.1-1"]).unwrap();
        let rows = "| containerd | 2.1.9+ds1-5 | **ended on 2026-07-03** |\n\
                    | containerd | 2.3.1-1 | 2028-04-30 |\n\
                    | crun | 1.28-1 | the project publishes no schedule |\n\
                    | runc | 1.4.3+ds1-1 | with the release of runc 1.7 |\n\n";
        assert!(text.contains(rows), "{text}");
    }

    #[test]
    fn an_unknown_version_is_an_error() {
        let error = notes(&["2.10.0-1"]).unwrap_err().to_string();
        assert!(error.starts_with("add the end of support of containerd 2.10.0-1"), "{error}");
    }
}
