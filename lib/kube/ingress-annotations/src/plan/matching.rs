//! Converts each path of an Ingress into *locations* (nginx's term for a path matcher with an action), and sorts the
//! locations of a host. The counterparts in ingress-nginx are `updateServerLocations` and `buildLocation`.
//!
//! An Ingress is *closed* if it answers with status 500 because it cannot be served safely, and *guarded* if it is
//! closed or restricts access. No request for a guarded path may reach an unguarded location instead.
//!
//! A *pattern* is a path that is matched as a regular expression. Its *literal prefix* is the plain text at its start.
//! The Ingresses of the class nginx follow the rules of ingress-nginx, and other classes follow the Ingress API.

use std::sync::Arc;

use apimachinery::meta;
use gateway_class::budget;
use http::StatusCode;

use super::{Action, Entry, Ingress, Location, Plan};
use crate::annotations::routing::Redirect;
use crate::pattern::{self, Pattern, PatternError};
use crate::{Effect, Finding};

/// The maximum number of regular expressions in one Ingress.
const MAX_PATTERNS: usize = 256;
/// The maximum work, in regex search steps, for comparing one namespace's unguarded patterns with guarded paths.
const MAX_ORDER_STEPS: usize = 10_000_000;

/// A test of a request's decoded path.
#[derive(Clone, Debug)]
pub enum Matcher {
    Exact(String),
    /// Matches whole segments only.
    Prefix(String),
    /// Matches a string prefix, also within a segment.
    Start(String),
    /// Like `Start`, but ignores case.
    CaselessStart(String),
    Pattern(Arc<Pattern>),
}

/// The precedence of a location; the greater wins.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Precedence {
    /// Holds the length and the text of the path as it is written. The longer path wins, and the text breaks ties.
    Length(usize, String),
    /// An exact match beats all prefixes and patterns.
    Exact,
    /// For locations that always come first, such as the `app-root` redirect.
    First,
}

impl Precedence {
    fn of(path: &str) -> Precedence {
        Precedence::Length(path.len(), path.to_owned())
    }
}

impl<'a> Entry<'a> {
    pub(super) fn location(&self, matcher: Matcher, precedence: Precedence, action: Action<'a>) -> Location<'a> {
        Location { ingress: self.ingress, path: self.path, matcher, action, precedence }
    }
}

impl<'a> Ingress<'a> {
    pub(super) fn uses_regex(&self, path: &str) -> bool {
        self.annotations.routing.use_regex || self.annotations.routing.rewrites(path)
    }

    /// Returns whether the Ingress restricts access or fails closed.
    pub(super) fn is_guarded(&self) -> bool {
        self.is_closed || self.annotations.access.is_restricted()
    }

    /// Makes the locations of a path. `is_regex_host` is true if any path of the host asks for regular expressions.
    pub(super) fn locations(&mut self, entry: Entry<'a>, action: Action<'a>, is_regex_host: bool) -> Vec<Location<'a>> {
        let path = entry.path;
        let without_slash = path.trim_end_matches('/');
        let with_slash = format!("{without_slash}/");
        // In any class, a guarded path must match every request that it would match in ingress-nginx. If it matched
        // fewer requests, the missed ones could reach an unguarded path.
        let is_guarded = self.is_guarded();
        let is_like_nginx = self.annotations.has_nginx_class || is_guarded;
        let is_guarded_pattern = is_guarded && path.contains(pattern::METACHARACTERS);
        if self.uses_regex(path) {
            return vec![self.regex_location(entry, path, action)];
        }
        // A closed Ingress serves nothing, so it is enough to block the literal prefix, without compiling a pattern.
        if is_guarded_pattern && self.is_closed {
            return vec![close_prefix(entry, path)];
        }
        // In ingress-nginx, one regex path turns all paths of its host into regular expressions.
        let is_regex = is_like_nginx && is_regex_host;
        let is_prefix = entry.path_type == Some("Prefix");
        let is_exact = entry.path_type == Some("Exact");
        let mut locations = Vec::new();
        // Add the location that the Ingress API specifies. In the class nginx, only Exact and Prefix paths on a host
        // without regular expressions get this location. In other classes every path gets it, even a guarded path, for
        // which the locations of ingress-nginx are added below. Guarding a path thus never lowers its precedence.
        let nginx_follows_api = !is_regex && (is_exact || is_prefix);
        if !self.annotations.has_nginx_class || nginx_follows_api {
            locations.push(if is_exact {
                entry.location(Matcher::Exact(path.to_owned()), Precedence::Exact, action.clone())
            } else {
                entry.location(Matcher::Prefix(without_slash.to_owned()), Precedence::of(&with_slash), action.clone())
            });
        }
        if is_regex || is_guarded_pattern {
            locations.push(self.regex_location(entry, path, action.clone()));
        }
        if is_regex {
            // For a Prefix path such as `/a`, ingress-nginx creates a second location, `/a/`.
            if is_prefix && with_slash != path {
                locations.push(self.regex_location(entry, &with_slash, action));
            }
        } else if is_like_nginx && !is_exact && !is_prefix {
            // In ingress-nginx, an ImplementationSpecific path is a plain string prefix.
            if with_slash == path && !without_slash.is_empty() {
                // For a path such as `/a/`, nginx redirects `/a` to `/a/`, unless another location matches `/a`.
                let redirect = Redirect::new(StatusCode::MOVED_PERMANENTLY, "$scheme://$http_host$uri/$is_args$args");
                let action = match redirect {
                    Some(redirect) if !self.is_closed => Action::Redirect(redirect),
                    _ => Action::Close,
                };
                // The empty text ranks the redirect last among the paths of this length.
                let precedence = Precedence::Length(without_slash.len(), String::new());
                locations.push(entry.location(Matcher::Exact(without_slash.to_owned()), precedence, action));
            }
            locations.push(entry.location(Matcher::Start(path.to_owned()), Precedence::of(path), action));
        }
        locations
    }

    /// Makes a location that matches `text` as a case-insensitive regular expression, or that fails closed if the
    /// expression cannot be compiled.
    fn regex_location(&mut self, entry: Entry<'a>, text: &str, action: Action<'a>) -> Location<'a> {
        // Plain text needs no regular expression. `METACHARACTERS` omits the dot, which is common in plain paths.
        if !text.contains(pattern::METACHARACTERS) && !text.contains('.') {
            return entry.location(Matcher::CaselessStart(text.to_owned()), Precedence::of(text), action);
        }
        self.pattern_count += 1;
        let unsupported = |fault: String| Finding::closed("UnsupportedPath", &fault);
        // Do not compile the pattern if the Ingress is already closed because of its size, or has too many patterns.
        if self.is_too_large || self.pattern_count > MAX_PATTERNS {
            let fault = format!("some paths are beyond the limit of {MAX_PATTERNS} regular expressions");
            self.findings.insert(unsupported(fault));
            return close_prefix(entry, text);
        }
        // The flag `i` ignores case, and `s` lets a dot match line breaks.
        let finding = match self.patterns.compile(meta::namespace(self.object), &format!("(?is)^{text}")) {
            Ok(regex) => return entry.location(Matcher::Pattern(regex), Precedence::of(text), action),
            Err(PatternError::OverBudget) => Finding::closed(budget::REASON, &budget::exceeded("regular expressions")),
            Err(PatternError::Unsupported) => unsupported(format!(
                "the regular expression {} is invalid, too large, or uses look-around or backreferences",
                entry.path
            )),
        };
        self.findings.insert(finding);
        close_prefix(entry, text)
    }
}

impl Plan<'_> {
    /// Sorts the locations of a host by precedence. An unguarded pattern *shadows* a guarded path if the pattern comes
    /// first and matches the path's literal prefix. Such a pattern is moved behind the guarded path. Once the pattern's
    /// namespace has used up [`MAX_ORDER_STEPS`], the pattern is moved behind all guarded paths without a comparison.
    pub(super) fn order(&mut self, host: &str, locations: &mut [Location<'_>]) {
        locations.sort_by(|a, b| b.precedence.cmp(&a.precedence));
        // The guarded paths with their literal prefixes, lowest precedence first.
        let guarded = locations.iter().rev().filter(|location| self.ingresses[location.ingress].is_guarded());
        let guarded: Vec<(&str, &str)> =
            guarded.map(|location| (location.path, pattern::literal_prefix(location.path))).collect();
        for location in locations.iter_mut() {
            let ingress = &mut self.ingresses[location.ingress];
            let Matcher::Pattern(regex) = &location.matcher else { continue };
            if ingress.is_guarded() {
                continue;
            }
            let pattern_prefix = pattern::literal_prefix(location.path);
            let steps = self.steps.entry(meta::namespace(ingress.object)).or_default();
            // Guarded paths that are longer than the pattern already come before it. Among the remaining guarded paths,
            // find the shortest one that the pattern shadows.
            let mut shadowed = None;
            for &(path, prefix) in &guarded {
                if path.len() > location.path.len() {
                    break;
                }
                // A pattern yields only to a guarded path that is more specific, so the guarded prefix must extend the
                // pattern's prefix. The prefix `/`, of length 1, covers the whole host and is never more specific.
                let needs_search = prefix.len() > pattern_prefix.len().max(1)
                    && prefix
                        .get(..pattern_prefix.len())
                        .is_some_and(|common| common.eq_ignore_ascii_case(pattern_prefix));
                // Without a search, the string comparison counts as one step plus one for every 16 bytes.
                *steps += if needs_search { regex.steps(prefix.as_bytes()) } else { 1 + pattern_prefix.len() / 16 };
                if *steps > MAX_ORDER_STEPS || (needs_search && regex.is_match_unthrottled(prefix.as_bytes())) {
                    shadowed = Some(path);
                    break;
                }
            }
            let Some(path) = shadowed else { continue };
            // Rank the pattern just below the shadowed path: one byte shorter, and first among the paths of that
            // length.
            location.precedence = Precedence::Length(path.len() - 1, char::MAX.into());
            let (reason, message) = if *steps > MAX_ORDER_STEPS {
                let effect = "so some of them are matched after the restricted paths";
                (budget::REASON, format!("the host {host:?} has too many patterns to compare, {effect}"))
            } else {
                let own = location.path;
                (
                    "PathConflict",
                    format!("{host}{own} is matched after the restricted path {path}, which it would hide"),
                )
            };
            ingress.findings.insert(Finding { effect: Effect::Ignored, reason, message });
        }
        locations.sort_by(|a, b| b.precedence.cmp(&a.precedence));
    }
}

/// Fails closed for the whole literal prefix of a pattern that cannot be evaluated.
fn close_prefix<'a>(entry: Entry<'a>, text: &str) -> Location<'a> {
    entry.location(
        Matcher::CaselessStart(pattern::literal_prefix(text).to_owned()),
        Precedence::of(text),
        Action::Close,
    )
}
