//! Semantic versions (semver.org 2.0.0).

use std::cmp::Ordering;
use std::fmt;

use crate::error::RunError;

/// A version. Build metadata is ignored when versions are compared.
#[derive(Clone, Debug)]
pub struct Semver {
    /// Major, minor and patch.
    pub numbers: [u64; 3],
    prerelease: Vec<Identifier>,
    build: String,
    bytes: usize,
}

/// An identifier of a pre-release. Numbers are lower than names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Identifier {
    Number(u64),
    Name(String),
}

impl Semver {
    /// Parses a version strictly.
    ///
    /// # Errors
    /// The text is not a version.
    pub fn parse(text: &str) -> Result<Semver, RunError> {
        if text.is_empty() {
            return Err(RunError::failed("Version string empty"));
        }
        let bytes = text.len();
        let (text, build) = text.split_once('+').map_or((text, None), |(text, build)| (text, Some(build)));
        let (core, prerelease) =
            text.split_once('-').map_or((text, None), |(core, prerelease)| (core, Some(prerelease)));
        let mut numbers = [0; 3];
        let parts: Vec<&str> = core.splitn(3, '.').collect();
        if parts.len() != numbers.len() {
            return Err(RunError::failed("No Major.Minor.Patch elements found"));
        }
        for ((number, part), name) in
            numbers.iter_mut().zip(parts).zip(["Major number", "Minor number", "Patch number"])
        {
            *number = parse_number(part, name)?;
        }
        let parts =
            prerelease.map_or(Ok(Vec::new()), |prerelease| prerelease.split('.').map(Identifier::parse).collect())?;
        build.iter().flat_map(|build| build.split('.')).try_for_each(|part| identifier(part, "Build meta data"))?;
        Ok(Semver { numbers, prerelease: parts, build: build.unwrap_or_default().to_owned(), bytes })
    }

    /// Returns the length of the text that was parsed.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Parses a version leniently: adds missing numbers, and removes a `v` and leading zeros.
    ///
    /// # Errors
    /// The text is not a version.
    pub fn parse_tolerant(text: &str) -> Result<Semver, RunError> {
        let text = text.strip_prefix('v').unwrap_or(text);
        let end = text.find(['-', '+']).unwrap_or(text.len());
        let (core, rest) = text.split_at(end);
        let mut parts: Vec<&str> = core.splitn(3, '.').collect();
        while parts.len() < 3 {
            if !rest.is_empty() {
                return Err(RunError::failed("short version cannot contain PreRelease/Build meta data"));
            }
            parts.push("0");
        }
        let stripped = |part: &str| match part.trim_start_matches('0') {
            "" if !part.is_empty() => "0".to_owned(),
            other => other.to_owned(),
        };
        let core: Vec<String> = parts.into_iter().map(stripped).collect();
        Semver::parse(&format!("{}{rest}", core.join(".")))
    }
}

fn parse_number(text: &str, part: &str) -> Result<u64, RunError> {
    if !text.bytes().all(|b| b.is_ascii_digit()) {
        return Err(RunError::failed(format!("Invalid character(s) found in {} {text:?}", part.to_lowercase())));
    }
    if text.len() > 1 && text.starts_with('0') {
        return Err(RunError::failed(format!("{part} must not contain leading zeroes {text:?}")));
    }
    let problem = if text.is_empty() { "invalid syntax" } else { "value out of range" };
    text.parse().map_err(|_| RunError::failed(format!("strconv.ParseUint: parsing {text:?}: {problem}")))
}

/// Checks an identifier of a pre-release or a build.
fn identifier(text: &str, part: &str) -> Result<(), RunError> {
    if text.is_empty() {
        return Err(RunError::failed(format!("{part} is empty")));
    }
    if !text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
        return Err(RunError::failed(format!("Invalid character(s) found in {} {text:?}", part.to_lowercase())));
    }
    Ok(())
}

impl Identifier {
    fn parse(text: &str) -> Result<Identifier, RunError> {
        identifier(text, "Prerelease")?;
        if text.bytes().all(|b| b.is_ascii_digit()) {
            return parse_number(text, "Numeric PreRelease version").map(Identifier::Number);
        }
        Ok(Identifier::Name(text.to_owned()))
    }
}

impl Ord for Semver {
    fn cmp(&self, other: &Self) -> Ordering {
        let released = |v: &Semver| v.prerelease.is_empty();
        let by_numbers = self.numbers.cmp(&other.numbers).then(released(self).cmp(&released(other)));
        by_numbers.then_with(|| self.prerelease.cmp(&other.prerelease))
    }
}

impl PartialOrd for Semver {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Semver {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Semver {}

impl fmt::Display for Semver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.numbers;
        write!(f, "{major}.{minor}.{patch}")?;
        for (i, part) in self.prerelease.iter().enumerate() {
            f.write_str(if i == 0 { "-" } else { "." })?;
            match part {
                Identifier::Number(number) => write!(f, "{number}")?,
                Identifier::Name(name) => f.write_str(name)?,
            }
        }
        if self.build.is_empty() { Ok(()) } else { write!(f, "+{}", self.build) }
    }
}
