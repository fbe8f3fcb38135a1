//! Compiles and caches the regular expressions in Ingresses.
//!
//! Tenants write these expressions, so each namespace has a memory budget for compiling them and a share of CPU time
//! for searching with them (see `throttle.rs`).

use std::cell::RefCell;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use gateway_class::budget::{Budgets, Meter};
use regex_automata::Input;
use regex_automata::meta::{Cache, Regex};
use regex_automata::nfa::thompson::NFA;
use regex_automata::util::syntax;

use super::throttle::{Overloaded, Throttle};
use crate::memo::Memo;

/// The maximum length of an expression's text.
const MAX_TEXT_BYTES: usize = 4 << 10;
/// The maximum size of an expression's nondeterministic finite automaton (NFA).
const MAX_NFA_BYTES: usize = 64 << 10;
/// The maximum size of each of an expression's deterministic finite automata (DFAs).
const MAX_DFA_BYTES: usize = 16 << 10;
/// The maximum number of capture groups. The limit matters because a search stores the position of every group for
/// every NFA state.
const MAX_GROUPS: usize = 64;
/// The maximum number of steps (NFA states times input bytes) of one search, which bounds its duration.
const MAX_STEPS: usize = 4 << 20;
/// An upper bound for the duration of one step.
const STEP_NANOS: u64 = 50;

/// A compiled regular expression whose searches are charged to its namespace.
#[derive(Debug)]
pub struct Pattern {
    regex: Regex,
    /// Scratch space for searches. The pool inside `regex` would keep a cache per thread, which would exceed the
    /// budget.
    cache: Mutex<Option<Box<Cache>>>,
    states: usize,
    throttle: Arc<Throttle>,
}

impl Pattern {
    fn new(text: &str, throttle: Arc<Throttle>) -> Option<Pattern> {
        let tree = syntax::parse_with(text, &syntax::Config::new().unicode(false).utf8(false)).ok()?;
        let config = NFA::config().utf8(false).nfa_size_limit(Some(MAX_NFA_BYTES));
        let states = NFA::compiler().configure(config).build_from_hir(&tree).ok()?.states().len();
        // The `regex` crate does not expose all of these settings, and their defaults allow a megabyte per expression.
        let config = Regex::config().utf8_empty(false).auto_prefilter(false).backtrack(false);
        let config = config.onepass_size_limit(Some(MAX_DFA_BYTES)).hybrid_cache_capacity(MAX_DFA_BYTES);
        let regex = Regex::builder().configure(config).build_from_hir(&tree).ok()?;
        if regex.captures_len() > MAX_GROUPS {
            return None;
        }
        Some(Pattern { regex, cache: Mutex::default(), states, throttle })
    }

    /// Estimates the pattern's memory in bytes, including the search caches.
    fn size(&self) -> usize {
        // A search tracks two sets of states, and each state has an 8-byte start and end for each capture group.
        const BYTES_PER_STATE_AND_GROUP: usize = 32;
        self.regex.memory_usage()
            + MAX_DFA_BYTES
            + self.states * (self.regex.captures_len() + 1) * BYTES_PER_STATE_AND_GROUP
    }

    /// Returns the worst-case number of steps for searching `text`.
    pub(crate) fn steps(&self, text: &[u8]) -> usize {
        self.states * (text.len() + 1)
    }

    /// Searches without the rate limit, for decisions on which all nodes must agree.
    pub(crate) fn is_match_unthrottled(&self, text: &[u8]) -> bool {
        self.with_cache(|cache| self.regex.search_half_with(cache, &Input::new(text).earliest(true)).is_some())
    }

    /// Runs a search with the kept cache, or with a temporary one rather than wait for another thread.
    fn with_cache<T>(&self, search: impl FnOnce(&mut Cache) -> T) -> T {
        match self.cache.try_lock() {
            Ok(mut kept) => search(kept.get_or_insert_with(|| Box::new(self.regex.create_cache()))),
            Err(_) => search(&mut self.regex.create_cache()),
        }
    }

    /// Searches a part of a request.
    ///
    /// # Errors
    /// The text is too long for this expression, or the namespace has used up its time.
    pub fn is_match(&self, text: &[u8]) -> Result<bool, Overloaded> {
        let started = Instant::now();
        if self.steps(text) > MAX_STEPS || !self.throttle.has_capacity(started) {
            return Err(Overloaded);
        }
        let found = self.is_match_unthrottled(text);
        self.charge(started, text);
        Ok(found)
    }

    /// Returns the capture groups in a text that [`Pattern::is_match`] has accepted. An unmatched group is empty.
    pub fn groups(&self, text: &[u8]) -> Vec<Range<usize>> {
        let started = Instant::now();
        let mut captures = self.regex.create_captures();
        self.with_cache(|cache| self.regex.search_captures_with(cache, &Input::new(text), &mut captures));
        self.charge(started, text);
        captures.iter().map(|span| span.map(|span| span.range()).unwrap_or_default()).collect()
    }

    fn charge(&self, started: Instant, text: &[u8]) {
        // Charge at most the worst-case duration of the search. If more time has elapsed, this thread was preempted,
        // and the namespace should not pay for that time.
        let limit = Duration::from_nanos(self.steps(text) as u64 * STEP_NANOS);
        self.throttle.charge(started, started.elapsed().min(limit));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatternError {
    Unsupported,
    OverBudget,
}

/// The expressions of all namespaces, kept from one routing table to the next.
#[derive(Debug, Default)]
pub struct Patterns(RefCell<State>);

#[derive(Debug, Default)]
struct State {
    /// The expressions by namespace and text. `None` records that an expression cannot be compiled.
    compiled: Memo<(String, String), Option<Arc<Pattern>>>,
    throttles: Memo<String, Arc<Throttle>>,
    /// Tracks how much of its memory budget each namespace has used in this rebuild.
    meter: Meter,
}

impl Patterns {
    /// Starts a rebuild of the routing table: resets the budgets, and evicts expressions that the last rebuild did not
    /// use.
    pub fn renew(&mut self, budgets: &Budgets) {
        let state = self.0.get_mut();
        state.compiled.end_round();
        state.throttles.end_round();
        state.meter = Meter::new(budgets);
    }

    /// Compiles an expression or finds it in the cache. Each distinct text, valid or not, is charged to its namespace
    /// once per rebuild.
    ///
    /// # Errors
    /// The text is invalid or too large, or the budget is used up.
    pub fn compile(&self, namespace: &str, text: &str) -> Result<Arc<Pattern>, PatternError> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(PatternError::Unsupported);
        }
        let State { compiled, throttles, meter } = &mut *self.0.borrow_mut();
        let key = (namespace.to_owned(), text.to_owned());
        // An expression that this rebuild has used already is not charged again.
        if let Some(known) = compiled.used(&key) {
            return known.ok_or(PatternError::Unsupported);
        }
        if !meter.charge(namespace, text.len()) {
            return Err(PatternError::OverBudget);
        }
        let throttle = throttles.get_or_make(namespace.to_owned(), Arc::default);
        let pattern = compiled.get_or_make(key, || Pattern::new(text, throttle).map(Arc::new));
        // Charge the memory of the compiled expression, or the maximum NFA size if the compilation failed. The result
        // of `charge` is ignored on purpose: exceeding the budget here rejects only the next new expression.
        meter.charge(namespace, pattern.as_deref().map_or(MAX_NFA_BYTES, Pattern::size));
        pattern.ok_or(PatternError::Unsupported)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_is_kept_for_as_long_as_tables_use_it() {
        let mut patterns = Patterns::default();
        let first = Arc::downgrade(&patterns.compile("a", "x+").unwrap());
        patterns.renew(&Budgets::default());
        assert!(Arc::ptr_eq(&patterns.compile("a", "x+").unwrap(), &first.upgrade().unwrap()));
        // The second call ends a rebuild that did not use the expression.
        for _ in 0..2 {
            patterns.renew(&Budgets::default());
        }
        assert!(first.upgrade().is_none());
    }

    #[test]
    fn a_search_does_not_wait_for_the_cache() {
        let pattern = Patterns::default().compile("a", "a(x+)").unwrap();
        assert!(pattern.is_match_unthrottled(b"ax"));
        // Hold the lock of the cache, as a search on another thread would.
        let busy = pattern.cache.lock().unwrap();
        assert!(busy.is_some() && !pattern.is_match_unthrottled(b"a"));
        assert_eq!(pattern.groups(b"axx"), [0..3, 1..3]);
    }

    #[test]
    fn a_namespace_has_room_for_about_a_thousand_usual_expressions() {
        let patterns = Patterns::default();
        let compile = |namespace, number| patterns.compile(namespace, &format!("(?is)^/app{number}(/|$)(.*)"));
        let count = (0..3000).take_while(|number| compile("a", *number).is_ok()).count();
        assert!((900..2000).contains(&count), "{count}");
        // Namespace `a` can still use the expressions that it has compiled, and namespace `b` has its own budget.
        assert!(compile("a", 0).is_ok() && compile("b", count).is_ok());
    }
}
