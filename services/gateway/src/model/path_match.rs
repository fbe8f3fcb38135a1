//! The ways in which a route can match a request's path: exactly, by prefix, or by regular expression.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use ingress_annotations::{Matcher, Overloaded, Pattern};

use super::{Text, path};

#[derive(Debug)]
pub enum PathMatch {
    /// The whole path equals a text or matches a regular expression.
    Whole(Text),
    /// A prefix of whole segments, stored without a final slash.
    Prefix(String),
    /// A plain string prefix, which may end within a segment.
    Start(String),
    /// Like [`PathMatch::Start`], but case-insensitive.
    CaselessStart(String),
    /// A pattern that need not match the whole path.
    Search(Arc<Pattern>),
    /// Any of these exact paths.
    AnyExact(BTreeSet<String>),
    /// Any of these prefixes, which all have the given length, so that a single lookup tests them all.
    AnyPrefix(usize, BTreeSet<String>),
    /// Any of these case-insensitive string prefixes, which are in lower case and all have the given length.
    AnyCaselessStart(usize, BTreeSet<String>),
}

impl PathMatch {
    pub fn exact(text: &str) -> PathMatch {
        PathMatch::Whole(Text::Exact(path::normalize(text).into_owned()))
    }

    pub fn prefix(text: &str) -> PathMatch {
        PathMatch::Prefix(path::normalize(text).trim_end_matches('/').to_owned())
    }

    /// Merges matches into sets, so that a request need not be compared with each match. All exact paths form one set,
    /// and each kind of prefix forms one set per length. The result matches the same paths, except that
    /// [`PathMatch::Start`] becomes case-insensitive.
    pub fn merge(matches: Vec<PathMatch>) -> Vec<PathMatch> {
        if matches.len() < 2 {
            return matches;
        }
        let mut starts: BTreeMap<usize, BTreeSet<String>> = BTreeMap::new();
        let mut merged = Vec::new();
        let mut exact = BTreeSet::new();
        let mut prefixes: BTreeMap<usize, BTreeSet<String>> = BTreeMap::new();
        for path_match in matches {
            match path_match {
                PathMatch::Whole(Text::Exact(path)) => {
                    exact.insert(path);
                }
                PathMatch::Prefix(prefix) => {
                    prefixes.entry(prefix.len()).or_default().insert(prefix);
                }
                PathMatch::Start(start) | PathMatch::CaselessStart(start) => {
                    starts.entry(start.len()).or_default().insert(start.to_ascii_lowercase());
                }
                other => merged.push(other),
            }
        }
        if !exact.is_empty() {
            merged.push(PathMatch::AnyExact(exact));
        }
        merged.extend(prefixes.into_iter().map(|(length, prefixes)| PathMatch::AnyPrefix(length, prefixes)));
        merged.extend(starts.into_iter().map(|(length, starts)| PathMatch::AnyCaselessStart(length, starts)));
        merged
    }

    /// Returns the positions of the capture groups of an Ingress's regular expression in a decoded path.
    pub fn groups(&self, path: &[u8]) -> Vec<Range<usize>> {
        let PathMatch::Search(regex) = self else { return Vec::new() };
        regex.groups(without_line_feed(path))
    }

    pub(super) fn matches(&self, path: &str) -> Result<bool, Overloaded> {
        let ends_segment = |rest: &str| rest.is_empty() || rest.starts_with('/');
        Ok(match self {
            PathMatch::Whole(text) => text.matches(path.as_bytes())?,
            PathMatch::Prefix(prefix) => path.strip_prefix(prefix.as_str()).is_some_and(ends_segment),
            PathMatch::Start(start) => path.starts_with(start.as_str()),
            PathMatch::CaselessStart(start) => {
                path.get(..start.len()).is_some_and(|path_start| path_start.eq_ignore_ascii_case(start))
            }
            PathMatch::Search(regex) => {
                regex.is_match(path.as_bytes())?
                    || (path.ends_with('\n') && regex.is_match(without_line_feed(path.as_bytes()))?)
            }
            PathMatch::AnyCaselessStart(length, starts) => {
                path.get(..*length).is_some_and(|start| starts.contains(&start.to_ascii_lowercase()))
            }
            PathMatch::AnyExact(paths) => paths.contains(path),
            PathMatch::AnyPrefix(length, prefixes) => {
                let Some((prefix, rest)) = path.split_at_checked(*length) else { return Ok(false) };
                ends_segment(rest) && prefixes.contains(prefix)
            }
        })
    }
}

/// Drops a final line feed. nginx uses PCRE, whose `$` also matches before such a line feed, whereas ours does not.
fn without_line_feed(path: &[u8]) -> &[u8] {
    path.strip_suffix(b"\n").unwrap_or(path)
}

impl From<&Matcher> for PathMatch {
    /// Converts the path of an Ingress. Its escapes are decoded, because its listener also decodes the paths of
    /// requests before matching them.
    fn from(matcher: &Matcher) -> PathMatch {
        let decoded = |text: &str| String::from_utf8_lossy(&path::decode(text)).into_owned();
        match matcher {
            Matcher::Exact(text) => PathMatch::Whole(Text::Exact(decoded(text))),
            Matcher::Prefix(text) => PathMatch::Prefix(decoded(text)),
            Matcher::Start(text) => PathMatch::Start(decoded(text)),
            Matcher::CaselessStart(text) => PathMatch::CaselessStart(decoded(text)),
            Matcher::Pattern(regex) => PathMatch::Search(Arc::clone(regex)),
        }
    }
}
