//! Compiles the rules of HTTPRoutes, GRPCRoutes and TLSRoutes: their matches, backends and timeouts.
//!
//! A `route` of the type `Value` is the Kubernetes object. A [`Route`] is one compiled match of one of its rules.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::{duration, meta, tree};
use http::{HeaderName, Method};
use ingress_annotations::{PatternError, Patterns};
use serde_json::Value;

use super::filters::unsupported;
use super::{Compiler, Problem, budget};
use crate::model::{Backend, PathMatch, Route, Rule, Text};

/// The maximum number of regular expressions in one route. Further matches are dropped.
const MAX_PATTERNS: usize = 64;

/// A function that compiles a regular expression, and counts it towards the limit (the *budget*) that
/// the route's namespace has for regular expressions.
type Compile<'a> = &'a dyn Fn(&str) -> Result<Text, Problem>;

/// The rules of one route.
#[derive(Default)]
pub(super) struct Rules {
    /// One entry for each match of each rule.
    pub(super) routes: Vec<Arc<Route>>,
    /// True if at least one rule is fully supported.
    pub(super) has_valid: bool,
    /// The problem of the first rule that is not supported.
    pub(super) invalid: Option<Problem>,
    /// The first reference that cannot be resolved.
    pub(super) unresolved: Option<Problem>,
}

impl Compiler<'_> {
    pub(super) fn rules(&mut self, route: &Value) -> Rules {
        let mut rules = Rules::default();
        let source = self.source(route);
        let mut patterns = 0;
        for (index, spec) in tree::items(route, &["spec", "rules"]).iter().enumerate() {
            let mut fault = None;
            // An unsupported rule is kept without a backend, so that the requests that match it fail. If the rule were
            // dropped, these requests could match another rule, and bypass a filter that was meant to guard the
            // backend.
            let rule = self.rule(route, &source, spec, &mut rules.unresolved).unwrap_or_else(|problem| {
                fault = Some(problem);
                Rule::to(Arc::clone(&source), None)
            });
            let rule = Arc::new(rule);
            let matches = tree::items(spec, &["matches"]);
            // A rule without matches gets one empty match, which accepts every request.
            for entry in if matches.is_empty() { &[Value::Null] } else { matches } {
                patterns += count_patterns(entry);
                if patterns > MAX_PATTERNS {
                    fault = Some(unsupported(&format!("a route with more than {MAX_PATTERNS} regular expressions")));
                    break;
                }
                let compile = |text: &str| compile_pattern(self.patterns, meta::namespace(route), text);
                match compile_match(meta::kind(route), entry, Arc::clone(&rule), &compile) {
                    Ok(compiled_match) => rules.routes.push(Arc::new(compiled_match)),
                    Err(problem) => fault = Some(problem),
                }
            }
            rules.has_valid |= fault.is_none();
            if let Some(Problem { reason, message }) = fault {
                rules.invalid.get_or_insert(Problem { reason, message: format!("spec.rules[{index}]: {message}") });
            }
        }
        rules
    }

    fn rule(
        &mut self,
        route: &Value,
        source: &Arc<str>,
        spec: &Value,
        unresolved: &mut Option<Problem>,
    ) -> Result<Rule, Problem> {
        if let Some(field) = ["retry", "sessionPersistence"].into_iter().find(|field| tree::has(spec, field)) {
            return Err(unsupported(field));
        }
        let mut backends = Vec::new();
        for reference in tree::items(spec, &["backendRefs"]) {
            let upstream = match self.backend(route, reference) {
                Ok(upstream) => Some(upstream),
                Err(problem) => {
                    unresolved.get_or_insert(problem);
                    None
                }
            };
            let weight = reference["weight"].as_u64().unwrap_or(1);
            let filters = self.filters(route, reference, unresolved)?;
            if weight > 0 {
                backends.push(match filters {
                    Some(filters) => Backend { weight, filters, upstream },
                    // The backend has an unsupported extension filter, so its share of the requests must fail.
                    None => Backend { weight, filters: Vec::new(), upstream: None },
                });
            }
        }
        let source = Arc::clone(source);
        let timeout = timeout(&spec["timeouts"])?;
        Ok(match self.filters(route, spec, unresolved)? {
            Some(filters) => Rule { filters, backends, timeout, ..Rule::to(source, None) },
            // The rule itself has an unsupported extension filter, so it gets no backend and all its requests fail.
            None => Rule::to(source, None),
        })
    }
}

/// Returns the shorter of the timeouts `request` and `backendRequest`. A value of zero means no timeout. The two fields
/// are equivalent here, since a request gets one response from one backend.
fn timeout(timeouts: &Value) -> Result<Option<Duration>, Problem> {
    let mut given: Vec<Duration> = Vec::new();
    for text in ["request", "backendRequest"].into_iter().filter_map(|field| timeouts[field].as_str()) {
        given.push(duration::parse(text).map_err(|_| unsupported(&format!("the timeout {text:?}")))?);
    }
    let shortest_nonzero = given.iter().filter(|timeout| !timeout.is_zero()).min();
    // The result is zero only if all given timeouts are zero.
    Ok(shortest_nonzero.or(given.first()).copied())
}

fn count_patterns(entry: &Value) -> usize {
    let listed = tree::items(entry, &["headers"]).iter().chain(tree::items(entry, &["queryParams"]));
    listed.chain([&entry["path"], &entry["method"]]).filter(|part| part["type"] == "RegularExpression").count()
}

/// Compiles one entry of a rule's `matches`.
fn compile_match(kind: &str, entry: &Value, rule: Arc<Rule>, pattern: Compile<'_>) -> Result<Route, Problem> {
    let mut route = if kind == "GRPCRoute" {
        grpc_match(&entry["method"], rule, pattern)?
    } else {
        http_match(entry, rule, pattern)?
    };
    // Of several entries with one name, only the first counts.
    for header in tree::items(entry, &["headers"]) {
        let name = tree::str_at(header, &["name"]);
        let name = HeaderName::try_from(name).map_err(|_| unsupported(&format!("the header name {name:?}")))?;
        if route.headers.iter().all(|(other, _)| *other != name) {
            route.headers.push((name, text_match(header, pattern)?));
        }
    }
    for parameter in tree::items(entry, &["queryParams"]) {
        let name = tree::str_at(parameter, &["name"]);
        if route.query.iter().all(|(other, _)| other != name) {
            route.query.push((name.to_owned(), text_match(parameter, pattern)?));
        }
    }
    Ok(route)
}

fn http_match(entry: &Value, rule: Arc<Rule>, pattern: Compile<'_>) -> Result<Route, Problem> {
    let value = entry["path"]["value"].as_str().unwrap_or("/");
    let path = match entry["path"]["type"].as_str().unwrap_or("PathPrefix") {
        "PathPrefix" => PathMatch::prefix(value),
        "Exact" => PathMatch::exact(value),
        _ => PathMatch::Whole(text_match(&entry["path"], pattern)?),
    };
    let method = |name| Method::try_from(name).map_err(|_| unsupported(&format!("the method {name:?}")));
    Ok(Route { method: entry["method"].as_str().map(method).transpose()?, ..Route::new(path, rule) })
}

/// Converts a match on a gRPC service and method into a match on the HTTP path, which is `/SERVICE/METHOD`.
fn grpc_match(wanted: &Value, rule: Arc<Rule>, pattern: Compile<'_>) -> Result<Route, Problem> {
    let is_pattern = wanted["type"] == "RegularExpression";
    let part = |name: Option<&str>| match name {
        Some(name) if is_pattern => format!("(?:{name})"),
        Some(name) => regex::escape(name),
        None => "[^/]+".to_owned(),
    };
    Ok(match (wanted["service"].as_str(), wanted["method"].as_str()) {
        (None, None) => Route::new(PathMatch::prefix("/"), rule),
        (Some(service), Some(method)) if !is_pattern => {
            Route::new(PathMatch::exact(&format!("/{service}/{method}")), rule)
        }
        (service, method) => {
            let path = match service {
                Some(service) if !is_pattern => PathMatch::prefix(&format!("/{service}")),
                _ => PathMatch::Whole(pattern(&format!("/{}/{}", part(service), part(method)))?),
            };
            // Rank 2 is that of regular expressions: below exact paths (3) and above prefixes (1). Within that rank,
            // the longer service name wins, and then the longer method name. The shift packs both into one number.
            let length = |name: Option<&str>| name.map_or(0, str::len);
            Route { rank: (2, length(service) << 16 | length(method)), ..Route::new(path, rule) }
        }
    })
}

/// Compiles the test of a header, a query parameter or a path against an exact value or a regular expression.
fn text_match(entry: &Value, pattern: Compile<'_>) -> Result<Text, Problem> {
    let value = tree::str_at(entry, &["value"]);
    match entry["type"].as_str().unwrap_or("Exact") {
        "Exact" => Ok(Text::Exact(value.to_owned())),
        "RegularExpression" => pattern(value),
        other => Err(unsupported(&format!("the match type {other}"))),
    }
}

fn compile_pattern(patterns: &Patterns, namespace: &str, text: &str) -> Result<Text, Problem> {
    patterns.compile(namespace, &format!("^(?:{text})$")).map(Text::Pattern).map_err(|error| match error {
        PatternError::Unsupported => unsupported(&format!("the regular expression {text:?}")),
        PatternError::OverBudget => budget::exceeded("regular expressions"),
    })
}
